-- Runs once per Lua state. Returns the globals that scripts see, and a function that calls a
-- script and returns its result and RESP version. All shared tables are frozen, so that one script
-- cannot affect a later one.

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

local FLUSH, DEFER, RETURN = 0, 1, 4
local may_defer

local function checked(reply)
    if type(reply) == 'table' and reply.err then error(reply, 0) end
    return reply
end

local function defer(...) checked(execute(may_defer and DEFER or resp, ...)) end

-- The last call of a script that returns its result. The replica converts that reply as in RESP2.
local function defer_last(...)
    local reply = execute(may_defer and resp == 2 and RETURN or resp, ...)
    return reply and checked(reply)
end

local function stop_deferring()
    if may_defer then checked(execute(FLUSH)) end
    may_defer = false
end

-- The Lua 5.1 standard libraries

local strings = pick(string, 'char len lower reverse upper')

-- Lua's conversion of an argument to C's `int`.
local function to_int(number) return (math.modf(number) + 2 ^ 31) % 2 ^ 32 - 2 ^ 31 end

function strings.rep(text, count) return string.rep(text, to_int(count)) end

-- Lua 5.1 has no class `%g`, so that just stands for the letter.
local LETTERS = { g = 'g', G = 'G' }

local function classic(pattern)
    local is_affected = type(pattern) == 'string' and find(pattern, '%%[gG]')
    return is_affected and string.gsub(pattern, '%%(.)', LETTERS) or pattern
end

function strings.gmatch(text, pattern) return string.gmatch(text, classic(pattern)) end
strings.gfind = strings.gmatch

function strings.gsub(text, pattern, ...) return string.gsub(text, classic(pattern), ...) end

-- Luau converts a position to 32 bits, and Lua to 64. No string is longer than 2^30 bytes.
local function position(value)
    local number = tonumber(value)
    if number and number > 2 ^ 30 then return number < 2 ^ 63 and 2 ^ 30 or -2 ^ 30 end
    return value
end

function strings.sub(text, first, last) return string.sub(text, position(first), position(last)) end

function strings.byte(text, first, last)
    return string.byte(text, position(first), position(last))
end

-- A search that starts beyond the end can still find the empty string.
local function start(text, first)
    local number = tonumber(position(first))
    return number and math.min(number, string.len(text) + 1) or first
end

function strings.find(text, pattern, first, is_plain)
    return find(text, is_plain and pattern or classic(pattern), first and start(text, first), is_plain)
end

function strings.match(text, pattern, first)
    return string.match(text, classic(pattern), first and start(text, first))
end

-- Lua formats with C's `sprintf`, whose output ends at a zero byte. Only a string of 100 bytes or
-- more without a precision is copied whole.
local function format_with_zeros(format, ...)
    local values, taken = { ... }, 0
    return (string.gsub(format, '%%[^%a%%]*.', function(option)
        if option == '%%' then return '%' end
        taken = taken + 1
        local value, letter = values[taken], string.sub(option, -1)
        if letter == 's' and (string.len(value) < 100 or find(option, '.', 1, true)) then
            value = string.match(value, '^%Z*')
        end
        local text = string.format(option, value)
        return letter == 'c' and string.match(text, '^%Z*') or text
    end))
end

function strings.format(...)
    local text = string.format(...)
    return find(text, '\0', 1, true) and format_with_zeros(...) or text
end

getmetatable('').__index = strings
table.freeze(getmetatable(''))

local tables = pick(table, 'concat foreach foreachi getn maxn remove sort')

-- Lua would move the elements up from such a position, and Luau would leave them.
function tables.insert(list, ...)
    if select('#', ...) == 2 and (tonumber((...)) or 1) < 1 then
        error("bad argument #2 to 'insert' (position out of bounds)", 2)
    end
    table.insert(list, ...)
end

math.randomseed(natives.seed)
local numbers = pick(math, [[abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge
    ldexp log10 max min modf pi pow rad sin sinh sqrt tan tanh]])
numbers.mod = math.fmod

-- Lua 5.1 ignores a base.
function numbers.log(number) return math.log(number) end

-- If the current script has chosen a seed, it gets Valkey's sequence, which is that of `lrand48`.
-- These are the upper and lower 24 bits of the state.
local seed_high, seed_low

function numbers.randomseed(seed)
    seed = to_int(seed) % 2 ^ 32
    seed_high, seed_low = seed // 2 ^ 8, seed % 2 ^ 8 * 2 ^ 16 + 0x330E
end

local function next_fraction()
    if not seed_low then return math.random() end
    local low = seed_low * 0xECE66D + 0xB
    seed_high = (seed_high * 0xECE66D + seed_low * 0x5DE + low // 2 ^ 24) % 2 ^ 24
    seed_low = low % 2 ^ 24
    return (seed_high * 2 ^ 7 + seed_low // 2 ^ 17) % (2 ^ 31 - 1) / (2 ^ 31 - 1)
end

function numbers.random(...)
    local fraction, count, low, high = next_fraction(), select('#', ...), ...
    if count == 0 then return fraction end
    if count > 2 then error('wrong number of arguments', 2) end
    if count == 1 then low, high = 1, low end
    low, high = to_int(low), to_int(high)
    if low > high then error("bad argument to 'random' (interval is empty)", 2) end
    return math.floor(fraction * (high - low + 1)) + low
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

function redis.sha1hex(...)
    if select('#', ...) ~= 1 then error('wrong number of arguments', 2) end
    local text = ...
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
    first, last = first or 1, last or rawlen(list)
    if last - first >= 7999 then error('too many results to unpack', 2) end
    return unpack(list, first, last)
end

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

-- The names that rewritten scripts use (see `statements.rs` and `syntax.rs`). They don't show up in
-- `pairs(_G)`.
local hidden = {
    __statement = function(callee) return rawequal(callee, call) and defer or callee end,
    __returned = function(callee) return rawequal(callee, call) and defer_last or callee end,
    __length = table.freeze(setmetatable({}, table.freeze({
        __pow = function(_, value) return rawlen(value) end,
    }))),
}

setmetatable(hidden, table.freeze({
    __index = function(_, name)
        error("Script attempted to access nonexistent global variable '" .. name .. "'", 2)
    end,
}))
setmetatable(globals, table.freeze({ __index = table.freeze(hidden) }))

return globals, function(script)
    resp = 2
    may_defer = true
    seed_low = nil
    local is_ok, result = pcall(script)
    if is_ok then return result, resp end
    caught(false, result)
    if type(result) == 'table' and type(rawget(result, 'err')) == 'string' then
        return result, resp
    end
    return { err = 'ERR ' .. (type(result) == 'table' and 'unknown error' or tostring(result)) }, resp
end
