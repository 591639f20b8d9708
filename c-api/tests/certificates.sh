#!/bin/sh
# Writes ca.crt, replica.crt and replica.key for 127.0.0.1 into the current directory.
set -eu
new() { openssl req -x509 -newkey ed25519 -nodes -days 2 "$@" 2>/dev/null; }
new -subj /CN=ca -keyout ca.key -out ca.crt
new -subj /CN=replica -keyout replica.key -out replica.crt -CA ca.crt -CAkey ca.key \
    -addext basicConstraints=CA:false -addext subjectAltName=IP:127.0.0.1
