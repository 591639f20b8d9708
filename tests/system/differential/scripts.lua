-- One script per line, under the name of its case. `show` joins its arguments as text, and `keys`
-- lists a table's keys in the order of `pairs`.

-- holes
return #{1, nil, 3, nil}
return show(#{nil, nil, 3}, #{1, nil, 3}, #{nil, 2, nil, 4, nil}, #{n = 1, nil})
local t = {1, 2, 3} t[2] = nil table.insert(t, 'x') return show(#t, t[2], t[4])
local t = {} t[1], t[2], t[4] = 1, 2, 4 return show(#t, table.maxn(t), table.getn(t))
local t = {} for i = 1, 9 do t[i] = i end t[5], t[9] = nil, nil return show(#t, unpack(t))
local t = {1, 2} table.insert(t, 0, 'x') table.insert(t, 9, 'y') return keys(t)
local t = {1, nil, 3} return show(table.remove(t), table.remove(t, 7), #t)
return show(select('#', unpack({nil, nil})), select(-1, 1, nil))
return {1, 2, nil, 4}
return cjson.encode({1, nil, 3}) .. cjson.encode(cjson.decode('[1,null,3]'))
local t = redis.call('mget', 'a', 'b', 'c', 'd', 'e') t[3], t[5] = nil, nil return #t
ARGV[2] = nil return show(#ARGV, #KEYS)
return (function(...) return show(arg.n, #arg) end)(1, nil, 3, nil)

-- key-order
return keys({[10] = 1, [20] = 1, [30] = 1, [5] = 1})
local t = {} for i = 40, 1, -3 do t[i] = i end return keys(t)
local t = {} for i = 1, 20 do t[i * 1000] = i end t[7000] = nil t[3] = 1 return keys(t)
return keys({[1.5] = 1, [-1] = 1, [0] = 1, [true] = 1, 'a', 'b'})
return cjson.encode({[100] = 'a', [7] = 'b', [0.5] = 'c'})
return cmsgpack.pack({[10] = 1, [20] = 2, [30] = 3}):gsub('.', string.byte)
return keys(cmsgpack.unpack(cmsgpack.pack({[10] = 1, [20] = 2, [30] = 3, [41] = 4, [57] = 5})))
local t = {} for i = 1, 30 do t[i] = {n = i % 4, i} end table.sort(t, function(a, b) return a.n < b.n end) for i = 1, 30 do t[i] = t[i][1] end return t

-- arithmetic
return show(cmsgpack.pack(2^63, -2^63, 2^62):byte(1, -1))
local x = 1.1 return ('%.17g %.17g %.17g'):format(x ^ 3, x ^ 0.5, x ^ 2)
return show(-7 % 3, 7 % -3, 5.5 % 2, 1 % math.huge, 2 ^ 53 % 3, math.fmod(-7, 3))
return show(1e15, 1e14, 0.1 + 0.2, 1 / 3, 2 ^ 63, 1e100, -1 / 0)
return show('10' + 5, '0x10' * 1, '1e1' / 2, 10 .. 20, tonumber('z', 36), tonumber(' 5 '), tonumber('1e'))
return ('%d %5.2f %x %g %i %c'):format(3.9, 2.345, 255, 1e20, -2, 65)
return {3.99, -3.99, 2 ^ 53, 1e19}
return show(math.floor(-0.5), math.modf(-1.5), math.log(8, 2), math.max(1, '2'), math.ldexp(1, 4))
local function new() return function() end end return show(new() == new(), pairs({}) == next)
math.randomseed(7) return show(math.random(), math.random(100), math.random(-5, 5))
redis.call('set', 'n', 0.1 + 0.2) redis.call('append', 'n', 1e15) return redis.call('getdel', 'n')
return show(bit.band(-1, 0xff, 15.5), bit.lshift(1, 33), bit.arshift(-256, 4), bit.rshift(-1, 28), bit.tobit(2 ^ 32 + 2.5))
return show(bit.tohex(-1, -4), bit.tohex(255), bit.rol(0x12345678, 36), bit.bswap(1), bit.bxor('3', 5), bit.bnot(0))
return show(struct.unpack('>I2 b <i3 d s c2', struct.pack('>I2 b <i3 d s c2', 70000, 200, -2, 0.1, 'a', 'bcd')))
return show(struct.size('!4 b i d'), struct.size('! b d'), #struct.pack('!2 b x h', 1, 2), struct.unpack('Bc0f', struct.pack('Bc0f', 2, 'ab', 0.1)))
return show(struct.unpack('I8 l i12', struct.pack('I8 l i12', 2 ^ 63 + 2 ^ 40, -5, -1)))
return show(cmsgpack.unpack_one(cmsgpack.pack(1, 'b'), 1)) .. show(cmsgpack.unpack_limit(cmsgpack.pack(1, 2.5, 3), 2))

-- error-texts
return 1 +
x = = 1
for i = 1 do end
return 'a
local x x += 1
return nil + 1
local t = {} return t.a.b
local t = {} t.f()
local s = 'a' return s * 2
return {} .. 'a'
return 1 < 'a'
return #5
for i = 1, 'x' do end
local t = {} t[nil] = 1
return missing
missing('a')
created = 1
string.len = nil
rawset(_G, 'a', 1)
table.insert(math, 1)
setmetatable(redis, {})
getmetatable('').__index = nil
string.rep('x')
return ('x'):rep({})
return pairs(nil)
return next({}, 'a')
table.insert({}, 1, 2, 3)
return table.concat({1, {}})
return setmetatable(1, {})
return ('%d'):format('x')
return ('a'):find('[')
return unpack({}, 0, 2 ^ 31 - 1)
return unpack({}, -2 ^ 31, 5)
return bit.band(1, {})
return math.random(0)
return struct.unpack('i', 'a')
return cjson.encode(type)
assert(false)
error('mine')
error({err = 'MINE text'})
error({})
local function f() error('up', 2) end f()
return show(pcall(function() local x = nil; x() end))
return show(pcall(string.rep))
return show(pcall(redis.call, 'incrby', 'n', 'x'))
return show(xpcall(error, error))
return redis.setresp(4)
return redis.error_reply(1)
return redis.log(9, 'a')
return redis.log(redis.LOG_WARNING)
return redis.set_repl(77)
return show(redis.log(redis.LOG_DEBUG, 'a'), redis.set_repl(redis.REPL_ALL))
return cjson.encode(1, 2)
return show(pcall(cmsgpack.unpack, '\129\192\1')):match('table index.*')

-- protection
return show(rawget(_G, 'missing'), rawget(_G, 'bit') == bit, _G._G == _G, getmetatable(math), type(redis))
local n = 0 for _ in pairs(bit) do n = n + 1 end return show(n, next(struct) ~= nil, getmetatable('').__index == string)
local t = {} for i = 1, 7990 do t[i] = i end redis.call('rpush', 'long', unpack(t)) return {redis.pcall('llen', 'long'), redis.call('del', 'long')}
local function put(key) return redis.call('set', key, 1) end put('p') return {put('p'), (redis.call('del', 'p'))}
local function get() return redis.call('echo', 'a') end return get()

-- scores
return redis.pcall('zadd', 'z', '1e-400', 'a')
return redis.pcall('zunion', 1, 'z', 'weights', '1e-400')
redis.call('zadd', 'z', '-0', 'a', '0e-400', 'b') return redis.call('zrange', 'z', 0, -1, 'withscores')
return redis.call('zunion', 1, 'z', 'weights', -1, 'withscores')
redis.call('zunionstore', 'y', 1, 'z', 'weights', -1) return redis.call('zrange', 'y', 0, -1, 'withscores')
redis.call('zadd', 'y', 1, ('x'):rep(65)) redis.call('zadd', 'y', '-0', 'c', 0, 'd') return redis.call('zrangebyscore', 'y', 0, 0, 'withscores')
for i = 1, 200 do redis.call('zadd', 'z', i, i) end redis.call('zadd', 'z', '-0', 'c') return redis.call('zpopmin', 'z', 4)
