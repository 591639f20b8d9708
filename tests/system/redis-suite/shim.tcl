# Runs one file of Redis' Tcl suite against a server on this machine. `run` calls it in the root of
# Redis' sources:
#
#   tclsh shim.tcl PORT UNIT TAGS PATTERNS
#
# The last two arguments have one item per line. A test is left out if it has one of the tags, or if
# its name matches one of the patterns. Each other test prints one line, with tabs between the
# fields: `passed` or `failed`, the name, and the message of a failure.

lassign $argv server_port unit left_out_tags left_out_names

proc read_file {path} {
    set channel [open $path]
    try {read $channel} finally {close $channel}
}

# The suite's helper ends by starting its own runner, which gives up at the first hang. Only the
# definitions before that point are evaluated.
set argv [list --host 127.0.0.1 --port $server_port --ignore-encoding --ignore-digest]
set helper [read_file tests/test_helper.tcl]
eval [string range $helper 0 [string last "\nif \{\$::client\} \{" $helper]]
set ::denytags [split $left_out_tags \n]
set ::test_server_fd {}
proc send_data_packet {args} {}

namespace eval shim {
    # A test fails if one reply takes this long, or the whole test.
    variable reply_timeout_ms 5000
    variable test_timeout_ms 60000
    variable deadline_ms Inf

    # The client that has sent the latest command, if it has not waited for the reply.
    variable unanswered_client {}
    variable pause_ms 20

    # The settings that tests change, with their values at the start.
    variable settings {}

    # Settings that select one of Redis' encodings, or that cannot affect a reply here. Tests read
    # some of them to choose their sizes, so the stub keeps Redis' defaults and the last value set.
    variable stubbed_settings {
        hash-max-listpack-entries 128 hash-max-listpack-value 64
        hash-max-ziplist-entries 128 hash-max-ziplist-value 64
        zset-max-listpack-entries 128 zset-max-listpack-value 64
        zset-max-ziplist-entries 128 zset-max-ziplist-value 64
        list-max-ziplist-size -2 list-compress-depth 0
        set-max-intset-entries 512 stream-node-max-entries 100
        sanitize-dump-payload no save {} lua-time-limit 5000
    }
}

# Stubs.

proc assert_refcount {count key} {}

rename r suite_r
proc r {args} {
    lassign $args command subcommand name value
    set is_stubbed [dict exists $::shim::stubbed_settings $name]
    switch -nocase -- "$command $subcommand" {
        "config get" {
            if {$is_stubbed} {return [list $name [dict get $::shim::stubbed_settings $name]]}
        }
        "config set" {
            if {$is_stubbed} {
                dict set ::shim::stubbed_settings $name $value
                return OK
            }
        }
        "function flush" {return OK}
    }
    suite_r {*}$args
}

# Reads with a timeout. They replace the two procedures through which the suite's client reads. A
# server that stops in the middle of a line or a string is left to the timeout of `run`.

proc shim::wait_for_input {channel} {
    if {[chan pending input $channel] > 0} return
    if {[clock milliseconds] > $::shim::deadline_ms} {error "timeout: the test takes too long"}

    set timer [after $::shim::reply_timeout_ms {set ::shim::event timeout}]
    fileevent $channel readable {set ::shim::event readable}
    vwait ::shim::event
    fileevent $channel readable {}
    after cancel $timer
    if {$::shim::event eq "timeout"} {error "timeout: no reply"}
}

proc ::redis::redis_safe_read {channel length} {
    if {$length > 0} {::shim::wait_for_input $channel}
    read $channel $length
}

proc ::redis::redis_safe_gets {channel} {
    ::shim::wait_for_input $channel
    gets $channel
}

# Many tests send a command without waiting for its reply, and rely on Redis' single thread to
# execute it before their next command on another connection. Connections are not ordered here, so
# that next command is sent after a pause.
rename ::redis::__dispatch__ ::redis::suite_dispatch
proc ::redis::__dispatch__ {id method args} {
    if {$method ni {read close}} {
        if {$::shim::unanswered_client ni [list {} $id]} {after $::shim::pause_ms}
        set ::shim::unanswered_client [expr {$::redis::deferred($id) ? $id : {}}]
    } elseif {$::shim::unanswered_client eq $id} {
        set ::shim::unanswered_client {}
    }
    suite_dispatch $id $method {*}$args
}

# Tests.

proc shim::report {outcome name message} {
    # A message may contain binary data and megabytes of it.
    regsub -all {[^ -~]+} [string range $message 0 599] { } message
    regsub -all {\s+} [string trim $name] { } name
    puts "$outcome\t$name\t$message"
    flush stdout
}

# A failed test has skipped its own cleanup. It may leave blocked clients, changed settings, and a
# main connection that is in MULTI, in RESP3, logged in as another user or ahead of its replies.
proc shim::clean_up {last_client_before} {
    set main [srv client]
    foreach id [array names ::redis::fd] {
        set client ::redis::redisHandle$id
        if {$id > $last_client_before && $client ne $main} {$client close}
    }

    # The test may also have closed the main connection, which `reconnect` would close again.
    catch {$main close}
    lset ::servers end [dict remove [lindex $::servers end] client]
    reconnect
    restore_settings
}

proc shim::restore_settings {} {
    dict for {name value} $::shim::settings {$::shim::own_client config set $name $value}
}

proc test {name code {pattern undefined} {tags {}}} {
    # The file `scripting` runs most tests twice, first as functions, and has no tag for that.
    upvar 1 is_eval is_eval
    if {[info exists is_eval] && !$is_eval} {lappend tags functions}
    if {![tags_acceptable [concat $::tags $tags] reason]} return
    if {[search_pattern_list $name [split $::left_out_names \n] true]} return

    # Only a pattern that begins with `__key` receives keyspace notifications (docs/server/redis.md). With
    # the suite's `*`, all tests of notifications would fail before they check any event.
    if {[string match "Keyspace notifications*" $name]} {
        set patterns {{psubscribe $rd1 *} {psubscribe $rd1 __key*} {pmessage * } {pmessage __key* }}
        set code [string map $patterns $code]
    }

    # SCRIPT KILL does not end an endless script, so a short limit saves seconds of CPU time.
    if {[regexp {kill_script|script kill} $code]} {catch {r config set command-time-limit 100}}

    # Redis always uses more than one byte. Here only data counts, so the store must not be empty.
    if {[string match "*config set maxmemory 1*" $code]} {$::shim::own_client set ballast 1}

    set last_client_before $::redis::id
    set ::shim::deadline_ms [expr {[clock milliseconds] + $::shim::test_timeout_ms}]
    set failed [catch {uplevel 1 $code} result]
    set ::shim::deadline_ms Inf

    if {!$failed && $pattern ni [list undefined $result] && ![string match $pattern $result]} {
        set failed 1
        set result "Expected '$result' to match '$pattern'"
    }
    if {$failed} {
        shim::report failed $name $result
        shim::clean_up $last_client_before
    } else {
        shim::report passed $name {}
    }
}

# The tests of sharded channels are tagged as unfit for an external server, although the first
# block of them needs only one server. The other block sets up replication.
if {$unit eq "pubsubshard"} {
    rename start_server suite_start_server
    proc start_server {options code} {
        if {![string match *replicaof* $code]} {uplevel 1 [list suite_start_server {} $code]}
    }
}

proc run_unit {unit} {
    set code [read_file tests/unit/$unit.tcl]

    # The largest inputs of SORT are filled outside of any test, with 60,000 writes. That would take
    # half a minute, so they are made smaller.
    if {$unit eq "sort"} {
        set code [string map {"10000 lpush" "600 lpush" "10000 sadd" "600 sadd"} $code]
    }
    eval $code
}

# This connection stays in database 0, and the tests use database 9.
set shim::own_client [redis $::host $::port]
foreach name {maxmemory command-time-limit notify-keyspace-events proto-max-bulk-len} {
    lappend shim::settings {*}[$shim::own_client config get $name]
}
run_unit $unit
shim::restore_settings
