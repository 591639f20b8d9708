//! Runs the passive follower scenarios from `quorate_protocol_tests::passive`.

use quorate_protocol_tests::passive;

// Rules B1, B2.
#[test]
fn completed_write_survives_a_leader_change() {
    passive::completed_write_survives_a_leader_change();
}

// Rules B1, B2, B3.
#[test]
fn fenced_leader_counts_writes_in_a_new_epoch_only() {
    passive::fenced_leader_counts_writes_in_a_new_epoch_only();
}

// Rule B4.
#[test]
fn completed_write_survives_a_broken_channel() {
    passive::completed_write_survives_a_broken_channel();
}

// Rule B2.
#[test]
fn next_ballot_of_the_same_leader_needs_a_fence() {
    passive::next_ballot_of_the_same_leader_needs_a_fence();
}

// Rule B2.
#[test]
fn record_of_the_next_ballot_needs_no_fence() {
    passive::record_of_the_next_ballot_needs_no_fence();
}

// Rule B1.
#[test]
fn completed_writes_count_after_confirmation_only() {
    passive::completed_writes_count_after_confirmation_only();
}

// Rule B8.
#[test]
fn counted_vote_needs_no_row() {
    passive::counted_vote_needs_no_row();
}
