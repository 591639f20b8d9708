//! Integration tests that run the `quorate` binary as real processes.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod late_start;
mod process;
mod process_addresses;
mod process_audit;
mod process_backup;
mod process_bad_input;
mod process_bench;
mod process_checkpoint;
mod process_clients;
mod process_disk;
mod process_event_loop;
mod process_fabric;
mod process_formats;
mod process_init;
mod process_kill;
mod process_limits;
mod process_linearizability;
mod process_local_files;
mod process_log_command;
mod process_logging;
mod process_members;
mod process_monitoring;
mod process_nics;
mod process_operations;
mod process_pages;
mod process_partitions;
mod process_queues;
mod process_recover;
mod process_redis;
mod process_replay;
mod process_sentinel;
mod process_service;
mod process_setup;
mod process_space;
mod process_status;
mod process_status_page;
mod process_storage;
mod process_subscriptions;
mod process_threads;
mod process_time;
mod process_tls;
mod process_upgrade;
mod process_users;
mod process_values;
