-- Runs once for each Lua state. Returns the function that executes a script.
--
-- Each script has global variables of its own, so that it cannot affect a later one.
-- Functions that load code, access files or run outside of the time limit are not available.

local is_over_time, sha1hex, seed = ...
-- Executes a command of the current script.
local execute

local error, pcall, select, tonumber, type = error, pcall, select, tonumber, type
local format, gsub, raw_insert, raw_rep, raw_unpack =
    string.format, string.gsub, table.insert, string.rep, unpack

local FUNCTIONS = {
    'assert', 'error', 'getmetatable', 'ipairs', 'next', 'pairs', 'rawequal', 'rawget', 'select',
    'setmetatable', 'tonumber', 'tostring', 'type',
}

-- Tables that all scripts share. A script reads them, but cannot change them.
local shared = setmetatable({}, { __mode = 'k' })

local function check_writable(target)
    if shared[target] then error('Attempt to modify a readonly table', 3) end
end

-- Lua 5.1 does not check these arguments well enough: the functions would run for ever or crash.

function string.rep(text, count)
    if text == '' then return '' end
    return raw_rep(text, count)
end

function table.insert(list, ...)
    check_writable(list)
    if select('#', ...) == 2 then
        local position = tonumber((...))
        if not (position and position >= 1 and position < 2 ^ 31) then
            error("bad argument #2 to 'insert' (position out of bounds)", 2)
        end
    end
    return raw_insert(list, ...)
end

local UNPACKED_MAX, INDEX_MAX = 7900, 2 ^ 30

-- The C function cuts its indexes to 32 bits and subtracts them without a check. So they must be in
-- a range in which both have the values that are checked here. NaN is in no range.
local function is_index(number)
    return number ~= nil and number > -INDEX_MAX and number < INDEX_MAX
end

local function checked_unpack(list, first, last)
    first, last = tonumber(first or 1), tonumber(last or #list)
    if not (is_index(first) and is_index(last)) then
        error("bad argument to 'unpack' (index out of bounds)", 2)
    end
    if last - first >= UNPACKED_MAX then
        error('too many results to unpack', 2)
    end
    return raw_unpack(list, first, last)
end

-- A search does not check the time limit. Its longest duration grows with the length of the text,
-- to the power of the number of repetitions in the pattern.
local PATTERN_BYTES_MAX, STEPS_MAX = 1000, 1e11

local function check_pattern(text, pattern)
    text, pattern = tostring(text), tostring(pattern)
    if #pattern > PATTERN_BYTES_MAX then error('pattern too long', 3) end
    local _, repetitions = gsub(pattern, '[*+-]', '')
    local _, options = gsub(pattern, '?', '')
    local is_anchored = pattern:byte() == 94
    local exponent = repetitions + (is_anchored and 0 or 1)
    if (#text) ^ exponent * 2 ^ options > STEPS_MAX then
        error('pattern with too many repetitions for a text of this length', 3)
    end
end

for _, name in ipairs({ 'gmatch', 'gsub', 'match' }) do
    local search = string[name]
    string[name] = function(text, pattern, ...)
        check_pattern(text, pattern)
        return search(text, pattern, ...)
    end
end

local raw_find = string.find

function string.find(text, pattern, start, is_plain)
    if not is_plain then check_pattern(text, pattern) end
    return raw_find(text, pattern, start, is_plain)
end

string.gfind = nil
string.dump = nil
-- The methods of strings are shared by all scripts.
getmetatable('').__metatable = false
-- The random numbers of all scripts come from one generator.
math.randomseed(seed)
function math.randomseed() end

-- A script that is over its time cannot continue by catching the error.
local function check_time(is_ok, ...)
    if not is_ok and is_over_time() then error((...), 0) end
    return is_ok, ...
end

local function failure(text)
    return { err = text }
end

-- Calls a command. An error is a table with the field `err`.
local function command(...)
    local arguments = { ... }
    for index = 1, select('#', ...) do
        local argument = arguments[index]
        if type(argument) == 'number' then
            arguments[index] = format('%.17g', argument)
        elseif type(argument) ~= 'string' then
            return failure('ERR Lua redis lib command arguments must be strings or integers')
        end
    end
    if #arguments == 0 then
        return failure('ERR Please specify at least one argument for this redis.call()')
    end
    return execute(arguments)
end

local redis = {
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
    pcall = command,
    sha1hex = sha1hex,
    -- Effects are always replicated, and there is no log for scripts.
    replicate_commands = function() return true end,
    set_repl = function() end,
    log = function() end,
}

function redis.call(...)
    local reply = command(...)
    if type(reply) == 'table' and reply.err then error(reply, 0) end
    return reply
end

function redis.error_reply(text)
    if text:sub(1, 1) == '-' then return failure(text:sub(2)) end
    return failure(text:find(' ', 1, true) and text or 'ERR ' .. text)
end

function redis.status_reply(text)
    return { ok = text }
end

local function share(content)
    local function reject() error('Attempt to modify a readonly table', 2) end
    local view = setmetatable({}, { __index = content, __newindex = reject, __metatable = false })
    shared[view] = true
    return view
end

local common = {
    _VERSION = _VERSION,
    redis = share(redis), math = share(math), string = share(string), table = share(table),
}
for _, name in ipairs(FUNCTIONS) do common[name] = _G[name] end

common.unpack = checked_unpack

function common.pcall(...) return check_time(pcall(...)) end

-- Lua does not check the time limit while the handler runs, so it runs later.
function common.xpcall(action, handler)
    local function finish(is_ok, ...)
        if is_ok then return is_ok, ... end
        return is_ok, handler(...)
    end
    return finish(check_time(pcall(action)))
end

function common.rawset(target, key, value)
    check_writable(target)
    return rawset(target, key, value)
end

local GLOBALS = { __index = common, __metatable = false }

return function(script, keys, arguments, execute_command)
    execute = execute_command
    local globals = setmetatable({ KEYS = keys, ARGV = arguments }, GLOBALS)
    globals._G = globals
    setfenv(script, globals)
    local is_ok, result = pcall(script)
    if is_ok or type(result) == 'table' then return result end
    return failure('ERR ' .. tostring(result))
end
