"""Accepted differences from Valkey.

`cases` is a regular expression for whole case names. Every matching case must differ from Valkey,
and the `repr` of its outcome on Quorate must contain a match for `outcome`.
"""

import collections

Known = collections.namedtuple("Known", "cases outcome reason")

KNOWN = [
    Known(r"pause/leader/(phpredis|predis|redigo)",
          r"^{'lost': 0, 'duplicated': 0, 'errors': '(socket error on read socket|EOF"
          r"|Error while reading line from the server[^;]*)'}$",
          "The cluster went on, so the old leader closes the connection instead of executing a "
          "write that may be outdated. The other clients reconnect by themselves."),
    Known(r"sentinel/.*/client-port/predis", r"NOAUTH",
          "Predis 1.1 cannot log in to a Sentinel, so it needs the Sentinel port."),
    Known(r"sentinel/(electing|partitioned|removed)/.*/address", r"-IDONTKNOW",
          "This sends clients to the next Sentinel. A stale address would not, nor would nil "
          "in Predis."),
    Known(r"sentinel/(electing|partitioned|removed)/.*/master", r"-IDONTKNOW",
          "node-redis tries the next Sentinel after an error, but not after an s_down flag."),
    Known(r"sentinel/(electing|partitioned)/.*/masters", r"^\[\]$",
          "There is no leader to describe. redis-py treats an empty list like an s_down flag."),
    Known(r"sentinel/(electing|partitioned|removed)/sentinel-port/hello", r"closed by the server",
          "Lettuce asks only the first Sentinel whose handshake succeeds, so a replica that "
          "is unavailable must fail it."),
    Known(r"sentinel/.*/myid|sentinel/(?!removed).*/ckquorum", r"-ERR",
          "These are for operators, who have `quorate status`. No tested client sends them."),
    Known(r"sentinel/removed/.*/(replicas|sentinels)", r"^\[\]$|'shape'",
          "A removed replica still knows the service name, and answers like a partitioned one. "
          "Predis would not try the next Sentinel after ERR."),
]
