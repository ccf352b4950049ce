//! Tests the cases that the simulator rarely or never reaches: earlier releases, and races during the founding.

use super::Standing::{Founding, Joining, Named, Unnamed};
use super::*;

fn replica(replica: u64, incarnation: u64, standing: Standing) -> Introduction {
    Introduction { replica, incarnation, standing, predecessor: None }
}

/// Returns replica 1 of three. Unless it is founding, it knows that replica 2 has the incarnation 20.
fn first(standing: Standing) -> Admission {
    Admission::new(replica(1, 10, standing), &[1, 2, 3], [(2, 20)].into(), 77, InjectedFault::None)
}

fn meet(admission: &mut Admission, id: u64, incarnation: u64) -> Standing {
    admission.handle_answer(
        id,
        admission.round(),
        Some(replica(id, incarnation, Founding)),
        Verdict::Deferred,
    );
    admission.own().standing
}

#[test]
fn founder_that_is_wiped_during_the_founding_starts_the_meeting_again() {
    let mut admission = first(Founding);
    for (id, incarnation) in [(2, 20), (3, 30), (2, 20), (3, 31), (3, 31)] {
        assert_eq!(meet(&mut admission, id, incarnation), Founding);
    }
    assert!(admission.explain_wait().unwrap().contains("it has not met replica 2 yet"));
    assert_eq!(meet(&mut admission, 2, 20), Named(77));
    assert_eq!(*admission.incarnations(), [(2, 20), (3, 31)].into());
}

#[test]
fn founder_of_an_unnamed_cluster_learns_its_later_identity() {
    let mut admission = first(Founding);
    for id in [2, 3, 2, 3] {
        admission.handle_answer(
            id,
            admission.round(),
            Some(replica(id, id * 10, Unnamed)),
            Verdict::Accepted,
        );
    }
    assert_eq!(admission.own().standing, Unnamed);
    assert_eq!(admission.handle_greeting(replica(2, 21, Named(6)), true), Relation::Stranger);
    assert_eq!(admission.handle_greeting(replica(2, 20, Named(5)), true), Relation::Peer);
    assert_eq!(admission.own().standing, Named(5));
}

#[test]
fn later_member_keeps_empty_founders_from_founding() {
    let mut admission = first(Founding);
    admission.handle_greeting(replica(4, 40, Named(5)), true);
    for id in [2, 3, 2, 3] {
        assert_eq!(meet(&mut admission, id, id), Founding);
    }
}

#[test]
fn replica_with_data_obeys_only_its_own_cluster() {
    for (own, theirs, expected) in [
        (Named(5), Some(replica(2, 20, Named(5))), Reaction::Stop),
        (Named(5), Some(replica(2, 21, Named(6))), Reaction::Disregard),
        (Named(5), Some(replica(3, 30, Unnamed)), Reaction::Disregard),
        (Named(5), Some(replica(3, 30, Founding)), Reaction::Retry),
        (Named(5), None, Reaction::Disregard),
        (Unnamed, Some(replica(2, 20, Named(5))), Reaction::Stop),
        (Unnamed, Some(replica(2, 21, Unnamed)), Reaction::Disregard),
        (Unnamed, Some(replica(3, 30, Named(6))), Reaction::Disregard),
        (Unnamed, None, Reaction::Disregard),
        (Founding, None, Reaction::Stop),
        (Joining, Some(replica(3, 30, Named(6))), Reaction::Stop),
    ] {
        assert_eq!(first(own).handle_answer(2, 0, theirs, Verdict::Refused), expected, "{own:?}, {theirs:?}");
    }
}

#[test]
fn earlier_release_is_believed_while_it_greets_from_its_known_directory() {
    let mut admission = first(Named(5));
    for (incarnation, expected) in [(20, Reaction::Stop), (21, Reaction::Disregard)] {
        admission.handle_greeting(Introduction::of_old_release(2, incarnation), false);
        assert_eq!(admission.handle_answer(2, 0, None, Verdict::Refused), expected);
    }
}

#[test]
fn identity_is_proposed_once_all_members_are_upgraded() {
    let mut admission = first(Unnamed);
    for (id, is_upgraded, expected) in [(2, true, None), (3, false, None), (3, true, Some(77))] {
        admission.handle_greeting(replica(id, id * 10, Unnamed), is_upgraded);
        assert_eq!(admission.identity_to_propose(&[1, 2, 3].into()), expected);
    }
}
