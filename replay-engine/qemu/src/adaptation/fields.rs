//! Relates the fields of two states that different releases of QEMU have saved.

use std::collections::{BTreeMap, BTreeSet};

/// Arm saves its system registers as a list of numbers and a list of values. Each release lists other registers.
const REGISTER_NUMBERS: &str = "cpreg_vmstate_indexes[";
const REGISTER_VALUES: &str = "cpreg_vmstate_values[";
/// The field with the length of those lists, which precedes them.
pub(crate) const REGISTER_COUNT: &str = "cpreg_vmstate_array_len";
/// The fields that depend only on the release: the number of system registers, and the sizes of the generated ACPI tables.
const SIZES: [&str; 2] = [REGISTER_COUNT, "#acpi_mr/"];
/// x86's resume flag, which only later releases set during a `rep` instruction. A guest sees it only in the frame of a trap,
/// or by missing a breakpoint, so comparisons across releases ignore it in the register itself.
pub const RESUME_FLAG: u32 = 1 << 16;
/// The field with that flag.
const X86_FLAGS: &str = "#env.eflags";
/// The size of the longest field that is a number.
const NUMBER_BYTES_MAX: usize = 8;

/// The fields of a state, by path.
pub type Fields = BTreeMap<String, Vec<u8>>;

/// A field that differs between two states.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DifferingField {
    /// The path of the field.
    pub path: String,
    /// Its value in each state that has it.
    pub values: [Option<Vec<u8>>; 2],
}

impl DifferingField {
    /// Returns whether both states have the field.
    pub fn is_shared(&self) -> bool {
        self.values.iter().all(Option::is_some)
    }

    /// Returns whether this difference only repeats `initial`, which the field had at power-on. If the field then had another
    /// layout, its values cannot be compared at all.
    fn repeats(&self, initial: &DifferingField) -> bool {
        match &initial.values {
            [Some(x), Some(y)] if x.len() == y.len() || are_numbers(x, y) => self.values == initial.values,
            [Some(_), Some(_)] => true,
            _ => !self.is_shared(),
        }
    }
}

/// Returns the fields that differ, sorted by path, except those that repeat the `initial` differences. Ignores the devices that
/// only one state has. A number may have another width in each release.
pub fn differing_fields(a: Fields, b: Fields, initial: &[DifferingField]) -> Vec<DifferingField> {
    let states = [a, b].map(with_named_registers);
    let has_device = |state: &Fields, path: &str| {
        let device = path.split_inclusive('#').next().unwrap_or(path);
        state.range(device.to_string()..).next().is_some_and(|(first, _)| first.starts_with(device))
    };
    let paths = BTreeSet::from_iter(states.iter().flat_map(Fields::keys));
    let differing = paths.into_iter().filter_map(|path| {
        let values = states.each_ref().map(|state| state.get(path));
        let differs = match values {
            [Some(x), Some(y)] if are_numbers(x, y) => {
                let ignored = if path.ends_with(X86_FLAGS) { RESUME_FLAG.into() } else { 0 };
                number(x) | ignored != number(y) | ignored
            }
            [Some(x), Some(y)] => x != y,
            _ => states.iter().all(|state| has_device(state, path)),
        };
        (differs && !SIZES.iter().any(|size| path.contains(size)))
            .then(|| DifferingField { path: path.clone(), values: values.map(Option::<&_>::cloned) })
    });
    let is_new = |field: &DifferingField| {
        !initial
            .binary_search_by_key(&&field.path, |known| &known.path)
            .is_ok_and(|at| field.repeats(&initial[at]))
    };
    differing.filter(is_new).collect()
}

fn are_numbers(x: &[u8], y: &[u8]) -> bool {
    x.len().max(y.len()) <= NUMBER_BYTES_MAX
}

fn number(big_endian: &[u8]) -> u64 {
    big_endian.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Names each of Arm's system registers after its number, instead of its place in the list.
fn with_named_registers(mut fields: Fields) -> Fields {
    let cpus =
        Vec::from_iter(fields.keys().filter_map(|path| path.strip_suffix(REGISTER_COUNT)).map(String::from));
    for cpu in cpus {
        for (number, value) in system_registers(&fields, &cpu) {
            fields.insert(format!("{cpu}cpreg[{number:#x}]"), value.to_be_bytes().into());
        }
    }
    fields.retain(|path, _| !path.contains(REGISTER_NUMBERS) && !path.contains(REGISTER_VALUES));
    fields
}

/// Returns the values of the system registers by number, for the Arm CPU whose fields start with `cpu`.
fn system_registers(fields: &Fields, cpu: &str) -> BTreeMap<u64, u64> {
    let entry = |list, index| {
        Some(u64::from_be_bytes(fields.get(&format!("{cpu}{list}{index}]"))?[..].try_into().ok()?))
    };
    (0..)
        .map_while(|index: usize| entry(REGISTER_NUMBERS, index).zip(entry(REGISTER_VALUES, index)))
        .collect()
}

/// The states of one machine at power-on, on two releases.
#[derive(Clone, Debug, Default)]
pub struct ResetStates {
    /// The state on the release that made the recording.
    pub recorded: Fields,
    /// The state on the release that replays it.
    pub candidate: Fields,
}

impl ResetStates {
    /// Encodes the system registers of the Arm CPU `cpu` in `state` as the candidate lists them, or returns `None` if it lists none.
    ///
    /// QEMU refuses a register that it does not know, and a constant one with another value. A register that the guest has
    /// not changed therefore gets the candidate's own value.
    pub(crate) fn encode_system_registers(&self, state: &Fields, cpu: &str) -> Option<Vec<u8>> {
        let [saved, recorded, candidate] =
            [state, &self.recorded, &self.candidate].map(|fields| system_registers(fields, cpu));
        let changed = |number| saved.get(number).filter(|value| Some(*value) != recorded.get(number));
        let values = candidate.iter().map(|(number, own)| changed(number).unwrap_or(own));
        let mut bytes = Vec::from((candidate.len() as u32).to_be_bytes());
        bytes.extend(candidate.keys().chain(values).flat_map(|word| word.to_be_bytes()));
        (!candidate.is_empty()).then_some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(fields: &[(&str, &[u8])]) -> Fields {
        fields.iter().map(|(path, value)| (path.to_string(), value.to_vec())).collect()
    }

    fn paths(fields: Vec<DifferingField>) -> Vec<String> {
        fields.into_iter().map(|field| field.path).collect()
    }

    #[test]
    fn compares_numbers_of_any_width_in_the_devices_of_both() {
        let old = state(&[("a#wide", &[0, 0, 7]), ("a#wrong", &[1, 7]), ("a#lost", &[1]), ("b#x", &[1])]);
        let new = state(&[("a#wide", &[7]), ("a#wrong", &[7]), ("c#x", &[2])]);
        assert_eq!(paths(differing_fields(old, new, &[])), ["a#lost", "a#wrong"]);
    }

    #[test]
    fn ignores_only_what_has_differed_since_power_on() {
        let old = |n| state(&[("a#blob", &[n; 9]), ("a#gone", &[n]), ("a#kept", &[1]), ("a#moved", &[n])]);
        let new = state(&[("a#blob", &[0; 10]), ("a#kept", &[2]), ("a#moved", &[0])]);
        let initial = differing_fields(old(1), new.clone(), &[]);
        let mut later = old(5);
        later.insert("a#fifo".into(), vec![1]);
        assert_eq!(paths(differing_fields(later, new.clone(), &initial)), ["a#fifo", "a#moved"]);
        let mut gained = new;
        gained.insert("a#gone".into(), vec![2]);
        assert_eq!(paths(differing_fields(old(1), gained, &initial)), ["a#gone"]);
    }

    fn arm(registers: &[(u64, u64)]) -> Fields {
        let mut fields = Fields::from([(format!("c#{REGISTER_COUNT}"), vec![registers.len() as u8])]);
        for (index, (number, value)) in registers.iter().enumerate() {
            fields.insert(format!("c#{REGISTER_NUMBERS}{index}]"), number.to_be_bytes().into());
            fields.insert(format!("c#{REGISTER_VALUES}{index}]"), value.to_be_bytes().into());
        }
        fields
    }

    #[test]
    fn pairs_the_system_registers_of_arm_by_number() {
        let differing = |value| paths(differing_fields(arm(&[(9, 5)]), arm(&[(8, 1), (9, value)]), &[]));
        assert_eq!(differing(5), ["c#cpreg[0x8]"]);
        assert_eq!(differing(6), ["c#cpreg[0x8]", "c#cpreg[0x9]"]);
    }

    #[test]
    fn gives_the_candidate_only_the_system_registers_that_the_guest_has_changed() {
        let states = ResetStates {
            recorded: arm(&[(1, 10), (2, 20), (3, 30)]),
            candidate: arm(&[(1, 11), (2, 21), (4, 41)]),
        };
        let encoded = states.encode_system_registers(&arm(&[(1, 10), (2, 27), (3, 37)]), "c#").unwrap();
        assert_eq!(
            encoded,
            [&[0, 0, 0, 3][..], &[1, 2, 4, 11, 27, 41].map(u64::to_be_bytes).concat()].concat()
        );
    }
}
