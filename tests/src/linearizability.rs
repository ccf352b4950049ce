//! Checks whether a history of concurrent operations is linearizable, which means that each operation appears
//! to take effect at one instant between its call and its return.
//!
//! This is the algorithm of Wing and Gong with Lowe's memoization. The search linearizes the first operation
//! that the model allows and restarts from the front. It backtracks when it reaches the return of an
//! operation that is not linearized yet. It visits each combination of linearized operations and state only
//! once.
//!
//! A history must concern a single key. The caller splits histories by key.

use std::collections::HashSet;
use std::hash::Hash;

/// The sequential specification of an object.
pub trait Model {
    /// The state that determines all later outputs.
    type State: Clone + Eq + Hash;
    /// A request.
    type Input;
    /// A response. The type must have a value that means "unknown outcome".
    type Output;

    /// Returns the state before the first operation.
    fn initial(&self) -> Self::State;

    /// Returns the state after the operation, or `None` if the operation cannot produce `output` in `state`.
    fn step(&self, state: &Self::State, input: &Self::Input, output: &Self::Output) -> Option<Self::State>;
}

/// One operation in a history.
#[derive(Clone, Debug)]
pub struct Op<I, O> {
    /// The request.
    pub input: I,
    /// The response.
    pub output: O,
    /// The time of the call, on a clock that all operations share.
    pub called: u64,
    /// The time of the response, or `None` if none arrived. An operation without a response may take effect
    /// at any time after its call, or never, and its output must be the model's "unknown" value.
    pub returned: Option<u64>,
}

/// Checks that some order of the operations satisfies both the model and their real-time order.
///
/// On failure, returns the indices of the operations at which the search got stuck. These are the completed
/// operations that were candidates to come next after the best partial order that the search found.
pub fn check<M: Model>(model: &M, ops: &[Op<M::Input, M::Output>]) -> Result<(), Vec<usize>> {
    let is_known = |op: usize| ops[op].returned.is_some();
    let mut timeline = Timeline::new(ops);
    let mut taken = Taken(vec![0; ops.len().div_ceil(64)]);
    let mut state = model.initial();
    // The linearized operations, each with the state before it.
    let mut path: Vec<(usize, M::State)> = vec![];
    let mut seen = HashSet::new();
    let mut left = ops.iter().filter(|op| op.returned.is_some()).count();
    let mut furthest = (usize::MAX, vec![]);
    let mut at = timeline.first();
    while left > 0 {
        if let Some(op) = called_at(at) {
            let next = model.step(&state, &ops[op].input, &ops[op].output);
            // If an operation's outcome is unknown and it would not change the state, skip it. That is
            // equivalent to assuming that it never took effect.
            if let Some(next) = next.filter(|next| is_known(op) || *next != state) {
                taken.flip(op);
                if seen.insert((taken.clone(), next.clone())) {
                    path.push((op, std::mem::replace(&mut state, next)));
                    timeline.take(op);
                    left -= usize::from(is_known(op));
                    at = timeline.first();
                    continue;
                }
                taken.flip(op);
            }
            at = timeline.after[at];
        } else {
            // This node is the return of an operation that could not be linearized, so backtrack.
            if left < furthest.0 {
                let calls = timeline.calls_before(at);
                furthest = (left, calls.into_iter().filter(|op| is_known(*op)).collect());
            }
            let Some((op, before)) = path.pop() else { return Err(furthest.1) };
            taken.flip(op);
            timeline.put_back(op);
            left += usize::from(is_known(op));
            state = before;
            at = timeline.after[call_of(op)];
        }
    }
    Ok(())
}

/// A bit set of the linearized operations.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Taken(Vec<u64>);

impl Taken {
    fn flip(&mut self, op: usize) {
        self.0[op / 64] ^= 1 << (op % 64);
    }
}

/// The calls and returns in time order, as a circular doubly linked list with the sentinel [`END`]. An
/// operation with an unknown outcome has no return node in the list.
struct Timeline {
    after: Vec<usize>,
    before: Vec<usize>,
}

const END: usize = 0;

fn call_of(op: usize) -> usize {
    1 + 2 * op
}

fn return_of(op: usize) -> usize {
    2 + 2 * op
}

/// Returns the index of the operation if `node` is a call node.
fn called_at(node: usize) -> Option<usize> {
    (node % 2 == 1).then_some(node / 2)
}

impl Timeline {
    fn new<I, O>(ops: &[Op<I, O>]) -> Timeline {
        let mut nodes = vec![];
        for (i, op) in ops.iter().enumerate() {
            // At equal times, calls sort before returns, so that the operations count as overlapping.
            nodes.push((op.called, false, call_of(i)));
            if let Some(returned) = op.returned {
                assert!(op.called <= returned, "operation {i} returned before it was called");
                nodes.push((returned, true, return_of(i)));
            }
        }
        nodes.sort_unstable();
        // A node outside the list links to itself, so removing it has no effect.
        let alone: Vec<usize> = (0..=2 * ops.len()).collect();
        let mut timeline = Timeline { after: alone.clone(), before: alone };
        let mut last = END;
        for (_, _, node) in nodes {
            timeline.link(last, node);
            last = node;
        }
        timeline.link(last, END);
        timeline
    }

    fn first(&self) -> usize {
        self.after[END]
    }

    fn link(&mut self, before: usize, after: usize) {
        self.after[before] = after;
        self.before[after] = before;
    }

    fn take(&mut self, op: usize) {
        for node in [call_of(op), return_of(op)] {
            let before = self.before[node];
            let after = self.after[node];
            self.link(before, after);
        }
    }

    /// Undoes the most recent [`Timeline::take`] that is still in effect. This works because a removed node
    /// keeps its links.
    fn put_back(&mut self, op: usize) {
        for node in [return_of(op), call_of(op)] {
            let before = self.before[node];
            let after = self.after[node];
            self.link(before, node);
            self.link(node, after);
        }
    }

    fn calls_before(&self, node: usize) -> Vec<usize> {
        let nodes = std::iter::successors(Some(self.first()), |at| Some(self.after[*at]));
        nodes.take_while(|at| *at != node).filter_map(called_at).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    /// A register that holds a number, initially zero.
    struct Register;

    #[derive(Clone, Copy, Debug)]
    enum Request {
        Write(u64),
        Read,
    }

    /// The value that a read returned. It is `None` for a write or an unknown outcome.
    type Response = Option<u64>;

    impl Model for Register {
        type State = u64;
        type Input = Request;
        type Output = Response;

        fn initial(&self) -> u64 {
            0
        }

        fn step(&self, state: &u64, input: &Request, output: &Response) -> Option<u64> {
            match input {
                Request::Write(value) => Some(*value),
                Request::Read => output.is_none_or(|value| value == *state).then_some(*state),
            }
        }
    }

    fn write(value: u64, called: u64, returned: u64) -> Op<Request, Response> {
        Op { input: Request::Write(value), output: None, called, returned: Some(returned) }
    }

    fn lost_write(value: u64, called: u64) -> Op<Request, Response> {
        Op { returned: None, ..write(value, called, called) }
    }

    fn read(value: u64, called: u64, returned: u64) -> Op<Request, Response> {
        Op { input: Request::Read, output: Some(value), called, returned: Some(returned) }
    }

    #[test]
    fn rejects_stale_read() {
        assert_eq!(check(&Register, &[]), Ok(()));
        assert_eq!(check(&Register, &[read(0, 0, 1), write(1, 2, 3), read(1, 4, 5)]), Ok(()));
        assert_eq!(check(&Register, &[write(1, 0, 10), read(0, 20, 30)]), Err(vec![1]));
        let two = [write(1, 0, 1), write(2, 2, 3), read(1, 4, 5), read(2, 6, 7)];
        assert_eq!(check(&Register, &two), Err(vec![2]));
    }

    #[test]
    fn concurrent_reads_may_not_return_to_the_old_value() {
        assert_eq!(check(&Register, &[write(1, 0, 30), read(0, 5, 10), read(1, 12, 20)]), Ok(()));
        assert_eq!(check(&Register, &[write(1, 0, 30), read(1, 5, 10), read(0, 12, 20)]), Err(vec![2]));
        // A call and a return at the same time count as overlapping.
        assert_eq!(check(&Register, &[write(1, 0, 10), read(0, 10, 20)]), Ok(()));
    }

    #[test]
    fn unknown_write_takes_effect_at_most_once() {
        // The write may take effect late or never. Once another write has overwritten its value, that value
        // must not be read again.
        assert_eq!(check(&Register, &[lost_write(1, 0), read(0, 5, 10), read(1, 20, 30)]), Ok(()));
        assert_eq!(check(&Register, &[lost_write(1, 0), read(0, 5, 10), read(0, 20, 30)]), Ok(()));
        let twice = [lost_write(1, 0), read(1, 5, 10), write(2, 11, 12), read(2, 13, 14), read(1, 15, 16)];
        assert_eq!(check(&Register, &twice), Err(vec![4]));
        let later = [lost_write(1, 0), write(2, 11, 12), read(2, 13, 14), read(1, 15, 16)];
        assert_eq!(check(&Register, &later), Ok(()));
        assert_eq!(check(&Register, &[read(1, 0, 10), lost_write(1, 20)]), Err(vec![0]));
    }

    #[test]
    fn memoization_avoids_factorial_search() {
        // Without memoization, the search would try 12! orders.
        let mut ops: Vec<_> = (1..=12).map(|value| write(value, 0, 100)).collect();
        ops.push(read(99, 200, 201));
        assert_eq!(check(&Register, &ops), Err(vec![12]));
    }

    /// Checks linearizability by trying every order.
    fn brute_force(ops: &[Op<Request, Response>], taken: &mut Vec<usize>, state: u64) -> bool {
        let left: Vec<usize> = (0..ops.len()).filter(|op| !taken.contains(op)).collect();
        left.iter().all(|op| ops[*op].returned.is_none())
            || left.iter().any(|op| {
                let may_be_next =
                    left.iter().all(|other| ops[*other].returned.is_none_or(|r| r >= ops[*op].called));
                let next = Register.step(&state, &ops[*op].input, &ops[*op].output);
                next.filter(|_| may_be_next).is_some_and(|next| {
                    taken.push(*op);
                    let found = brute_force(ops, taken, next);
                    taken.pop();
                    found
                })
            })
    }

    #[test]
    fn agrees_with_brute_force() {
        let mut random = StdRng::seed_from_u64(1);
        let mut right = 0;
        let mut wrong = 0;
        for history in 0..20_000 {
            let ops: Vec<_> = (0..random.random_range(1..6))
                .map(|_| {
                    let value = random.random_range(0..3);
                    let called = random.random_range(0..20);
                    let returned = called + random.random_range(0..10);
                    match random.random_range(0..5) {
                        0 => lost_write(value, called),
                        1 | 2 => write(value, called, returned),
                        _ => read(value, called, returned),
                    }
                })
                .collect();
            let expected = brute_force(&ops, &mut vec![], 0);
            *if expected { &mut right } else { &mut wrong } += 1;
            assert_eq!(check(&Register, &ops).is_ok(), expected, "history {history}: {ops:?}");
        }
        assert!(right > 1000 && wrong > 1000, "{right} right, {wrong} wrong");
    }
}
