<?php
// The request loop of the PHP drivers, which define connect() and execute().

$config = json_decode($argv[1]);
while ($line = fgets(STDIN)) {
    $request = json_decode($line);
    try {
        $client ??= connect($config);
        $response = ['replies' => execute($client, $request->mode, $request->commands)];
    } catch (Exception $error) {
        // An exception ends a web request, and the next request connects again.
        $client = null;
        $response = ['error' => $error->getMessage()];
    }
    echo json_encode($response), "\n";
}
