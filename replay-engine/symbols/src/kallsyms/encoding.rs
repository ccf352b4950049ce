//! Converts the symbols of a running Linux to bytes, for a cache. The format may change in any release.

use super::Kallsyms;
use crate::symbol::{Symbol, SymbolKind};

const KINDS: [SymbolKind; 3] = [SymbolKind::Function, SymbolKind::Variable, SymbolKind::PerCpu];

/// The fields of a [`Symbol`], with an index into [`KINDS`] for its kind.
type Fields<'a> = (u64, u64, bool, Option<usize>, &'a str, Option<&'a str>, Option<&'a str>);

impl Kallsyms {
    /// Encodes the symbols. The result is not empty.
    pub fn encode(&self) -> Vec<u8> {
        let symbols = Vec::from_iter(self.symbols.iter().map(to_fields));
        let fields = (
            symbols,
            &self.per_cpu_areas,
            self.per_cpu_section,
            &self.btf,
            &self.syscall_parameters,
            &self.vmcoreinfo,
        );
        postcard::to_vec(&fields).expect("a vector can always grow")
    }

    /// Decodes the result of [`Kallsyms::encode`].
    pub fn decode(bytes: &[u8]) -> Option<Kallsyms> {
        let (symbols, per_cpu_areas, per_cpu_section, btf, syscall_parameters, vmcoreinfo): (
            Vec<Fields>,
            _,
            _,
            &[u8],
            _,
            _,
        ) = postcard::from_bytes(bytes).ok()?;
        Some(Kallsyms {
            symbols: symbols.into_iter().map(from_fields).collect::<Option<_>>()?,
            per_cpu_areas,
            per_cpu_section,
            btf: btf.to_vec(),
            syscall_parameters,
            vmcoreinfo,
        })
    }
}

fn to_fields(symbol: &Symbol) -> Fields<'_> {
    let Symbol { address, bytes, is_size_estimated, kind, raw_name, module, file } = symbol;
    let kind = KINDS.iter().position(|other| other == kind);
    (*address, *bytes, *is_size_estimated, kind, raw_name, module.as_deref(), file.as_deref())
}

fn from_fields(fields: Fields<'_>) -> Option<Symbol> {
    let (address, bytes, is_size_estimated, kind, name, module, file) = fields;
    Some(Symbol {
        address,
        bytes,
        is_size_estimated,
        kind: *KINDS.get(kind?)?,
        raw_name: name.into(),
        module: module.map(Into::into),
        file: file.map(Into::into),
    })
}
