//! A named range of guest memory.

use std::borrow::Cow;
use std::fmt::{self, Write};
use std::sync::Arc;

/// The contents of a symbol's range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SymbolKind {
    /// Code.
    Function,
    /// Data.
    Variable,
    /// Data of which Linux has a copy for each CPU. The symbol's address is its offset in each CPU's area.
    PerCpu,
}

/// A function or a variable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Symbol {
    /// The virtual address of the first byte.
    pub address: u64,
    /// The size in bytes.
    pub bytes: u64,
    /// Whether the size is only the distance to the next symbol, as for a label in assembly code.
    pub is_size_estimated: bool,
    /// Whether the symbol is code or data.
    pub kind: SymbolKind,
    /// The name, which may be mangled.
    pub raw_name: Box<str>,
    /// The Linux module that defines the symbol.
    pub module: Option<Arc<str>>,
    /// The name of the source file, if the symbol is static.
    pub file: Option<Arc<str>>,
}

impl Symbol {
    /// Returns the demangled name.
    pub fn name(&self) -> Cow<'_, str> {
        demangle(&self.raw_name)
    }

    /// Returns the address after the last byte.
    pub fn end(&self) -> u64 {
        self.address.saturating_add(self.bytes)
    }

    /// Returns whether a user may mean this symbol by `wanted`, although that is not its exact name. The user may leave
    /// out namespaces, parameters, generic arguments, and the suffix of a compiler's copy such as `.constprop.0`.
    pub(crate) fn resembles(&self, wanted: &str) -> bool {
        // These parts of a function are not entered by its callers.
        if self.raw_name.contains(".cold") || self.raw_name.contains(".part.") {
            return false;
        }
        let name = self.name();
        // The name of a C++ thunk or virtual table ends with that of its function or class.
        if ["_ZTh", "_ZTv", "_ZTc", "_ZTV", "_ZTT"].iter().any(|start| self.raw_name.starts_with(start)) {
            return name == wanted;
        }
        let plain = without_arguments(&name);
        let is_match = |name: &str| {
            name.strip_suffix(wanted).is_some_and(|rest| rest.is_empty() || rest.ends_with("::"))
        };
        is_match(&name)
            || (plain.ends_with("operator") && is_match(&format!("{plain}()")))
            || is_match(plain.split('.').next().unwrap_or_default())
    }
}

/// Demangles a Rust or C++ name, and returns any other name unchanged.
pub(crate) fn demangle(name: &str) -> Cow<'_, str> {
    if !name.starts_with("_Z") && !name.starts_with("_R") {
        return name.into();
    }
    let mut text = BoundedText(String::new());
    let is_demangled = match rustc_demangle::try_demangle(name) {
        Ok(rust) => write!(text, "{rust:#}").is_ok(),
        Err(_) => cpp_demangle::Symbol::new(name)
            .is_ok_and(|cpp| cpp.structured_demangle(&mut text, &Default::default()).is_ok()),
    };
    if is_demangled { text.0.into() } else { name.into() }
}

/// A string of limited length. A short mangled name can expand exponentially.
struct BoundedText(String);

impl Write for BoundedText {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        const BYTES_MAX: usize = 16 << 10;
        self.0.push_str(text);
        if self.0.len() > BYTES_MAX { Err(fmt::Error) } else { Ok(()) }
    }
}

/// Removes the return type, the parameters and the generic arguments from a demangled name.
fn without_arguments(name: &str) -> String {
    let mut plain = String::new();
    let mut depth = 0u32;
    for c in name.chars() {
        match c {
            '<' | '(' => depth += 1,
            '>' | ')' => depth = depth.saturating_sub(1),
            c if depth == 0 => plain.push(c),
            _ => {}
        }
    }
    plain.trim_end_matches(" const").trim_end_matches("::").rsplit(' ').next().unwrap_or_default().into()
}

/// Sets the size of each symbol that has only an estimate to the distance to the next symbol, if that is smaller.
pub(crate) fn estimate_sizes(symbols: &mut [Symbol]) {
    let mut starts: Vec<u64> = symbols.iter().map(|symbol| symbol.address).collect();
    starts.sort_unstable();
    for symbol in symbols.iter_mut().filter(|symbol| symbol.is_size_estimated) {
        if let Some(next) = starts.get(starts.partition_point(|start| *start <= symbol.address)) {
            symbol.bytes = symbol.bytes.min(next - symbol.address);
        }
    }
}

/// Gives a Linux kernel's per-CPU variables their own kind. Returns the address of their section, if there is one.
pub(crate) fn mark_per_cpu(symbols: &mut [Symbol]) -> Option<u64> {
    let address_of =
        |name: &str| symbols.iter().find(|symbol| &*symbol.raw_name == name).map(|symbol| symbol.address);
    let section = address_of("__per_cpu_start")?..address_of("__per_cpu_end")?;
    for symbol in symbols.iter_mut().filter(|symbol| section.contains(&symbol.address)) {
        symbol.kind = SymbolKind::PerCpu;
        symbol.address -= section.start;
    }
    Some(section.start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_that_expands_exponentially_stays_mangled() {
        // Each parameter is a template with the previous parameter as both of its arguments.
        let name = |levels: u32| {
            let previous = (0..levels).map(|level| char::from_digit(level, 36).unwrap().to_ascii_uppercase());
            format!("_Z1f1pIiiE{}", String::from_iter(previous.map(|id| format!("S_IS{id}_S{id}_E"))))
        };
        assert_eq!(demangle(&name(1)), "f(p<int, int>, p<p<int, int>, p<int, int> >)");
        assert_eq!(demangle(&name(30)), name(30));
    }

    #[test]
    fn short_names_find_mangled_and_copied_functions() {
        for (raw_name, wanted, is_match) in [
            ("_ZN3app5queue4push17h0123456789abcdefE", "queue::push", true),
            ("_ZN3app5queue4push17h0123456789abcdefE", "ush", false),
            ("_ZNK3net6Socket4sendEPKci", "Socket::send", true),
            ("_Z3maxIiET_S0_S0_", "max", true),
            ("_ZThn8_N3net6Socket4sendEv", "Socket::send", false),
            ("_ZThn8_N3net6Socket4sendEv", "non-virtual thunk to net::Socket::send()", true),
            ("_ZN2FnclEi", "Fn::operator()", true),
            ("_ZTV6Socket", "Socket", false),
            ("parse.constprop.0", "parse", true),
            ("parse.cold", "parse", false),
            ("parser", "parse", false),
        ] {
            let kind = SymbolKind::Function;
            let raw_name = raw_name.into();
            let symbol = Symbol {
                address: 0,
                bytes: 1,
                is_size_estimated: false,
                kind,
                raw_name,
                module: None,
                file: None,
            };
            assert_eq!(symbol.resembles(wanted), is_match, "{} and {wanted}", symbol.name());
        }
    }
}
