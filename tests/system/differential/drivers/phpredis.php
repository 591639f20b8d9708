<?php
// Driver for phpredis 5. See ../clients.py for the protocol.

// phpredis leaves it to the application to try each Sentinel.
function discover($config)
{
    // The credentials come after four optional arguments, which keep their defaults.
    $options = $config->sentinelLogin ? [0, null, 0, 0, [$config->user, $config->password]] : [];
    foreach ($config->sentinels as $port) {
        try {
            $sentinel = new RedisSentinel('127.0.0.1', $port, ...$options);
            if ($address = $sentinel->getMasterAddrByName('mymaster')) {
                return $address;
            }
        } catch (RedisException) {
            continue;
        }
    }
    throw new RedisException('no Sentinel knows the master');
}

function connect($config)
{
    [$host, $port] = $config->sentinels ? discover($config) : ['127.0.0.1', $config->port];
    $client = new Redis();
    $client->connect($host, (int) $port);
    $client->auth([$config->user, $config->password]);
    return $client;
}

function execute($client, $mode, $commands)
{
    if ($mode !== 'serial') {
        $client->multi($mode === 'pipeline' ? Redis::PIPELINE : Redis::MULTI);
    }
    $replies = array_map(fn ($command) => $client->rawCommand(...$command), $commands);
    if ($mode !== 'serial') {
        $replies = $client->exec();
    }
    if ($replies === false || $client->getLastError()) {
        throw new RedisException($client->getLastError() ?? 'exec() returned false');
    }
    return $replies;
}

require __DIR__ . '/serve.php';
