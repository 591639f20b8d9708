-- Runs once per Lua state. Returns the globals that scripts see, and a function that calls a
-- script. All shared tables are frozen, so that one script cannot affect a later one.

local natives = ...
local find = string.find
local execute = natives.execute
-- The version of RESP in which the current script expects replies.
local resp

local function pick(library, names)
    local picked = {}
    for name in string.gmatch(names, '%S+') do picked[name] = library[name] end
    return picked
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

local function as_text(is_ok, ...)
    if not is_ok and type((...)) == 'table' and type(rawget((...), 'err')) == 'string' then
        return false, rawget((...), 'err')
    end
    return is_ok, ...
end

local function raise_unless(is_ok, ...)
    if not is_ok then error((...), 3) end
    return ...
end

local function raising(native)
    return function(...) return raise_unless(native(...)) end
end

-- Deferred commands (see `statements.rs`). If one fails, its error surfaces at a later call or at
-- the end of the script. A script that catches errors could notice the delay, so every function
-- that catches errors calls `stop_deferring` first.

local FLUSH, DEFER = 0, 1
local may_defer

local function checked(reply)
    if type(reply) == 'table' and reply.err then error(reply, 0) end
    return reply
end

local function defer(...) checked(execute(may_defer and DEFER or resp, ...)) end

local function stop_deferring()
    if may_defer then checked(execute(FLUSH)) end
    may_defer = false
end

-- The Lua 5.1 standard libraries

local strings =
    pick(string, 'byte char find format gmatch gsub len lower match rep reverse sub upper')
strings.gfind = strings.gmatch
getmetatable('').__index = strings
table.freeze(getmetatable(''))

local tables = pick(table, 'concat foreach foreachi getn insert maxn remove sort')

math.randomseed(natives.seed)
local numbers = pick(math, [[abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge
    ldexp log log10 max min modf pi pow rad random sin sinh sqrt tan tanh]])
numbers.mod = math.fmod

-- The seed for the next script, if this one has chosen its own.
local next_seed

function numbers.randomseed(seed)
    next_seed = next_seed or math.random(2 ^ 31 - 1)
    -- Luau uses only 32 bits, so all millisecond timestamps would give the same seed.
    math.randomseed(seed % 2 ^ 31)
end

-- LuaBitOp: fractions are rounded, results are signed, and only five bits of a shift count.

-- After this addition, the integer is in the low bits of the mantissa.
local function unsigned(number)
    return (string.unpack('<I4', string.pack('<d', number + (2 ^ 52 + 2 ^ 51))))
end

local function signed(bits) return bits >= 2 ^ 31 and bits - 2 ^ 32 or bits end

local bit = {}
for name, source in pairs({ bnot = 'bnot', bswap = 'byteswap', tobit = 'bor' }) do
    bit[name] = function(bits) return signed(bit32[source](unsigned(bits))) end
end
for _, name in ipairs({ 'band', 'bor', 'bxor' }) do
    bit[name] = function(first, ...)
        local bits = unsigned(first)
        for index = 1, select('#', ...) do
            bits = bit32[name](bits, unsigned((select(index, ...))))
        end
        return signed(bits)
    end
end
for name, source in pairs({
    arshift = 'arshift', lshift = 'lshift', rol = 'lrotate', ror = 'rrotate', rshift = 'rshift',
}) do
    bit[name] = function(bits, count)
        return signed(bit32[source](unsigned(bits), unsigned(count) % 32))
    end
end

function bit.tohex(bits, digits)
    digits = signed(unsigned(digits or 8))
    local text = string.format(digits < 0 and '%08X' or '%08x', unsigned(bits))
    return string.sub(text, 9 - math.min(math.abs(digits), 8))
end

-- The `struct` library, built on `string.pack`

-- Iterates over a format's options, yielding each one's `string.pack` form, letter and size.
local function options(format)
    local next_option, order = string.gmatch(format, '(%S)(%d*)'), '='
    return function()
        for letter, size in next_option do
            if find('<>=', letter, 1, true) then
                order = letter
            elseif letter == 'c' then
                return order .. 'c' .. (size == '' and 1 or size), letter, size
            elseif find('bBhHlLTiIfdxs', letter, 1, true) then
                return order .. (letter == 's' and 'z' or letter) .. size, letter, size
            else
                error("invalid format option '" .. letter .. "'", 3)
            end
        end
    end
end

local struct = {}

function struct.pack(format, ...)
    local values, taken, parts = { ... }, 0, {}
    for option, letter, size in options(format) do
        if letter ~= 'x' then taken = taken + 1 end
        local value = values[taken]
        if letter == 'c' and size ~= '0' then
            if #value < (tonumber(size) or 1) then error('string too short', 2) end
            value = string.sub(value, 1, tonumber(size) or 1)
        end
        if find('bBhHiI', letter, 1, true) and string.packsize(option) < 7 then
            -- An integer that does not fit loses its high bits.
            option, value = string.upper(option), math.modf(value) % 256 ^ string.packsize(option)
        end
        table.insert(parts, letter == 'c' and value or string.pack(option, value))
    end
    return table.concat(parts)
end

function struct.unpack(format, data, position)
    local values = {}
    position = position or 1
    for option, letter, size in options(format) do
        -- The value before `c0` is its length.
        if letter == 'c' and size == '0' then option = 'c' .. table.remove(values) end
        local value, after = string.unpack(option, data, position)
        position = after or value
        if after then table.insert(values, value) end
    end
    table.insert(values, position)
    return unpack(values)
end

function struct.size(format)
    local size = 0
    for option in options(format) do size = size + string.packsize(option) end
    return size
end

-- The `redis` library

local major, minor, patch = string.match(natives.version, '(%d+)%.(%d+)%.(%d+)')
local redis = {
    LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
    REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
    REDIS_VERSION = natives.version,
    REDIS_VERSION_NUM = major * 2 ^ 16 + minor * 2 ^ 8 + patch,
    -- Effects are always replicated, and there is no log for scripts.
    replicate_commands = function() return true end,
    set_repl = function() end,
    log = function() end,
}

function redis.pcall(...)
    stop_deferring()
    return execute(resp, ...)
end

local function call(...) return checked(execute(resp, ...)) end
redis.call = call

function redis.setresp(version)
    if version ~= 2 and version ~= 3 then error('RESP version must be 2 or 3.', 2) end
    resp = version
end

function redis.sha1hex(text)
    return natives.sha1hex((type(text) == 'string' or type(text) == 'number') and text or '')
end

function redis.error_reply(text)
    if string.sub(text, 1, 1) == '-' then text = string.sub(text, 2) end
    return { err = find(text, ' ', 1, true) and text or 'ERR ' .. text }
end

function redis.status_reply(text) return { ok = text } end

-- The `cjson` and `cmsgpack` libraries

local cjson = {
    encode = raising(natives.encode_json), decode = raising(natives.decode_json),
    null = natives.null,
}

-- There are no settings in which two instances could differ.
function cjson.new() return cjson end

local cmsgpack = {
    pack = raising(natives.pack), unpack = raising(natives.unpack),
    unpack_limit = raising(natives.unpack_limit),
}

function cmsgpack.unpack_one(text, offset) return cmsgpack.unpack_limit(text, 1, offset) end

-- The global variables

local globals = pick(_G, [[assert error getmetatable ipairs next pairs rawequal rawget rawset select
    setmetatable tonumber tostring type]])
for name, library in pairs({
    bit = bit, math = numbers, redis = redis, string = strings, struct = struct, table = tables,
    cjson = cjson, cmsgpack = cmsgpack,
}) do
    globals[name] = table.freeze(library)
end
globals._G, globals._VERSION = globals, 'Lua 5.1'

-- Some libraries probe for this Lua 5.1 limit. Luau's own limit would take too long to reach.
function globals.unpack(list, first, last)
    first, last = first or 1, last or #list
    if last - first >= 7999 then error('too many results to unpack', 2) end
    return unpack(list, first, last)
end

function globals.__statement(callee) return rawequal(callee, call) and defer or callee end

function globals.pcall(...)
    stop_deferring()
    return as_text(caught(pcall(...)))
end

function globals.xpcall(action, handler)
    stop_deferring()
    local function finish(is_ok, ...)
        if is_ok then return true, ... end
        return false, handler(...)
    end
    return finish(caught(pcall(action)))
end

setmetatable(globals, table.freeze({
    __index = function(_, name)
        error("Script attempted to access nonexistent global variable '" .. name .. "'", 2)
    end,
}))

return globals, function(script)
    resp = 2
    may_defer = true
    if next_seed then
        math.randomseed(next_seed)
        next_seed = nil
    end
    local is_ok, result = caught(pcall(script))
    if is_ok or type(result) == 'table' and type(rawget(result, 'err')) == 'string' then
        return result
    end
    return { err = 'ERR ' .. (type(result) == 'table' and 'unknown error' or tostring(result)) }
end
