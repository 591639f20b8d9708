<?php
// Driver for Predis. See ../clients.py for the protocol.

require 'Predis/autoload.php';

function connect($config)
{
    $options = ['parameters' => ['username' => $config->user, 'password' => $config->password]];
    if (!$config->sentinels) {
        return new Predis\Client("tcp://127.0.0.1:$config->port", $options);
    }
    $login = $config->sentinelLogin ? '?' . http_build_query($options['parameters']) : '';
    return new Predis\Client(
        array_map(fn ($port) => "tcp://127.0.0.1:$port$login", $config->sentinels),
        $options + ['replication' => 'sentinel', 'service' => 'mymaster'],
    );
}

function execute($client, $mode, $commands)
{
    $target = match ($mode) {
        'serial' => $client,
        'pipeline' => $client->pipeline(),
        'transaction' => $client->transaction(),
    };
    $replies = [];
    foreach ($commands as $command) {
        $replies[] = $target->executeCommand(Predis\Command\RawCommand::create(...$command));
    }
    return array_map(
        fn ($reply) => is_object($reply) ? (string) $reply : $reply,
        $mode === 'serial' ? $replies : $target->execute(),
    );
}

require __DIR__ . '/serve.php';
