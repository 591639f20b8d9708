-- Runs once per Lua state. Returns the table of globals, the proxy through which scripts see it,
-- and a function that calls a script and returns its result and RESP version.

local natives, contents = ...
local execute, execute_list = natives.execute, natives.execute_list
local error, pcall, rawget, select, type = error, pcall, rawget, select, type

-- All scripts share this state, so every table that they can reach is read-only.

local function refuse() error('Attempt to modify a readonly table', 2) end

local function read_only(real)
    local proxy = setmetatable({}, { __index = real, __newindex = refuse })
    contents[proxy] = real
    return proxy
end

-- Errors

-- Errors raised from Rust are userdata. Like running out of memory, they abort the script.
local function caught(is_ok, ...)
    if is_ok then return true, ... end
    local reason = ...
    if reason == 'not enough memory' or type(reason) == 'userdata' and reason ~= natives.null then
        natives.over_memory()
    end
    if type(reason) == 'string' and string.sub(reason, -14) == 'stack overflow' then
        natives.over_stack()
    end
    return false, reason
end

local function is_error_reply(value)
    return type(value) == 'table' and type(rawget(value, 'err')) == 'string'
end

local function as_text(is_ok, ...)
    if not is_ok and is_error_reply((...)) then return false, rawget((...), 'err') end
    return is_ok, ...
end

-- The `redis` library

local major, minor, patch = string.match(natives.version, '(%d+)%.(%d+)%.(%d+)')
local redis = {
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
    REDIS_VERSION = natives.version,
    REDIS_VERSION_NUM = major * 2 ^ 16 + minor * 2 ^ 8 + patch,
    replicate_commands = function() return true end,
}

-- Effects are always replicated, and there is no log for scripts, so these only check arguments.

local function check_range(number, reason)
    if number <= -1 or number >= 4 then error({ err = reason }) end
end

function redis.set_repl(flags)
    check_range(tonumber(flags) or 0,
        'ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.')
end

function redis.log(level, ...)
    if select('#', ...) == 0 then
        error({ err = 'ERR server.log() requires two arguments or more.' })
    end
    check_range(tonumber(level) or -1, 'ERR Invalid log level.')
end

-- The version of RESP in which the current script expects replies.
local resp
-- The depth of a script's own call, and the same while its commands may be deferred.
local script_depth, deferring_depth

-- The error of a deferred command surfaces at a later call or at the end of the script. A script
-- that catches errors could notice the delay, so every function that catches errors calls this.
local function stop_deferring()
    local failure = deferring_depth and natives.flush()
    if failure then error(failure, 0) end
    deferring_depth = nil
end

-- Rust can refer to fewer values at once than Lua can pass, so more than these go in a list.
local ARGUMENTS_MAX = 4000

-- `execute` looks at what becomes of its caller's result, so this must call it directly.
function redis.call(...)
    local count, reply = select('#', ...)
    if count <= ARGUMENTS_MAX then
        reply = execute(resp, deferring_depth, ...)
    else
        reply = execute_list(resp, count, { ... })
    end
    if type(reply) == 'table' and reply.err then error(reply, 0) end
    return reply
end

function redis.pcall(...)
    stop_deferring()
    local count = select('#', ...)
    if count <= ARGUMENTS_MAX then return execute(resp, nil, ...) end
    return execute_list(resp, count, { ... })
end

function redis.setresp(version)
    version = tonumber(version)
    if version ~= 2 and version ~= 3 then error({ err = 'ERR RESP version must be 2 or 3.' }) end
    resp = version
end

function redis.sha1hex(...)
    if select('#', ...) ~= 1 then error({ err = 'ERR wrong number of arguments' }) end
    local text = ...
    return natives.sha1hex((type(text) == 'string' or type(text) == 'number') and text or '')
end

local WRONG_ARGUMENTS = 'ERR wrong number or type of arguments'

function redis.error_reply(text)
    if type(text) ~= 'string' then return { err = WRONG_ARGUMENTS } end
    text = string.match(text, '^%-?(.-)[\r\n]*$')
    return { err = string.find(text, ' ', 1, true) and text or 'ERR ' .. text }
end

function redis.status_reply(text)
    return type(text) == 'string' and { ok = text } or { err = WRONG_ARGUMENTS }
end

-- The global variables

local globals = { _VERSION = _VERSION }
for name in string.gmatch([[assert error getmetatable ipairs next pairs rawequal rawget rawset
    select setmetatable tonumber tostring type unpack]], '%S+') do
    globals[name] = _G[name]
end

function globals.pcall(...)
    if select('#', ...) == 0 then error("bad argument #1 to 'pcall' (value expected)", 2) end
    stop_deferring()
    return as_text(caught(pcall(...)))
end

-- The handler runs after the stack has unwound, so that it cannot hide an exceeded limit.
function globals.xpcall(action, handler)
    stop_deferring()
    local function finish(is_ok, ...)
        if is_ok then return true, ... end
        local is_handled, reason = caught(pcall(handler, ...))
        if not is_handled then reason = 'error in error handling' end
        return false, reason
    end
    return finish(caught(pcall(action)))
end

local libraries = natives.libraries
math.random, math.randomseed = libraries.math.random, libraries.math.randomseed
libraries.math, libraries.string, libraries.table, libraries.redis = math, string, table, redis
libraries.cjson.null = natives.null
-- There are no settings in which two instances could differ.
function libraries.cjson.new() return globals.cjson end
for name, library in pairs(libraries) do globals[name] = read_only(library) end

getmetatable('').__metatable = read_only({ __index = globals.string })

local function undefined(_, name)
    error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end

setmetatable(globals, { __index = undefined, __metatable = read_only({ __index = undefined }) })
globals._G = read_only(globals)

return globals, globals._G, function(script)
    script_depth = script_depth or select(2, pcall(function() return (natives.depth()) end))
    resp, deferring_depth = 2, script_depth
    local is_ok, result = pcall(script)
    if is_ok then return result, resp end
    caught(false, result)
    if is_error_reply(result) then return result, resp end
    return { err = 'ERR ' .. (type(result) == 'table' and 'unknown error' or tostring(result)) }, resp
end
