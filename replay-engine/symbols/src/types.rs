//! The types of a guest's values, whether they come from DWARF, from BTF or from a cast.

use std::sync::{Arc, LazyLock};

/// The maximum nesting of types. A deeper or cyclic type becomes [`Type::Unknown`].
pub(crate) const DEPTH_MAX: u32 = 24;
/// The maximum number of fields that one search of a structure visits.
const VISITS_MAX: usize = 1 << 16;

/// A type without its typedefs and qualifiers.
#[derive(Clone)]
pub(crate) enum Type {
    Void,
    Function,
    /// The type of a symbol without debug information, or a type that Heddle cannot interpret.
    Unknown,
    /// A string that an expression has read or spelled out.
    Text,
    /// An integer of 1 to 16 bytes.
    Integer {
        bytes: u64,
        is_signed: bool,
        style: Style,
    },
    /// A floating-point number of 4 or 8 bytes.
    Float {
        bytes: u64,
    },
    Pointer {
        bytes: u64,
        target: Arc<Type>,
        kind: PointerKind,
    },
    /// An array, whose count is 0 if it is not known.
    Array {
        element: Arc<Type>,
        count: u64,
    },
    /// A structure, a class or a union.
    Struct(Arc<Struct>),
}

/// The meaning of a pointer in an expression.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum PointerKind {
    Plain,
    /// A reference of C++, which always stands for its target.
    Reference,
    /// A reference or a box of Rust, which stands for its target as an operand.
    RustReference,
}

/// The way in which an integer is printed.
#[derive(Clone, PartialEq)]
pub(crate) enum Style {
    Decimal,
    Hex,
    Char,
    Bool,
    Enum(Arc<[(String, i128)]>, EnumRules),
    /// A decimal number that consists of Rust's literals, and has not yet taken the type of another operand.
    Literal,
}

/// The types that an enumeration and its names have as operands.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum EnumRules {
    /// A value has the underlying type, and a name is an `int` if it fits, as in C.
    IntNames,
    /// Both have the underlying type, but a narrow bit field is an `int`, as in C23.
    UnderlyingExceptBits,
    /// Both have the underlying type.
    Underlying,
    /// Both are signed, unless the source names the unsigned underlying type. C++'s debug information does not show that.
    SignedOrUnderlying,
}

/// A structure. Its layout is read on first use, because structures point to each other.
pub(crate) struct Struct {
    pub name: String,
    /// The layout, or `None` if the structure is only declared.
    pub layout: LazyLock<Option<Layout>, Box<dyn FnOnce() -> Option<Layout> + Send>>,
}

pub(crate) struct Layout {
    pub bytes: u64,
    pub fields: Vec<Field>,
    /// The names of a class that are not fields, but hide those of its bases: static members, and those from `using`.
    pub hiding: Vec<String>,
    /// Whether the source gives the structure an alignment.
    pub is_aligned: bool,
}

#[derive(Clone)]
pub(crate) struct Field {
    /// The name, which is empty for a base class or an anonymous member.
    pub name: String,
    pub is_base: bool,
    pub offset_bits: u64,
    /// The width of a bit field.
    pub bits: Option<u64>,
    pub ty: Type,
}

/// The parameters and the result of a function.
#[derive(Clone)]
pub(crate) struct Signature {
    pub parameters: Vec<(String, Type)>,
    pub result: Type,
    pub is_variadic: bool,
}

/// The kinds of names that debug information defines.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Namespace {
    /// Structures, unions and enumerations.
    Tag,
    Typedef,
    Enumerator,
    Variable,
    Function,
}

impl Type {
    pub const INT: Type = Type::Integer { bytes: 4, is_signed: true, style: Style::Decimal };

    pub fn integer(bytes: u64, is_signed: bool, style: Style) -> Type {
        if (1..=16).contains(&bytes) { Type::Integer { bytes, is_signed, style } } else { Type::Unknown }
    }

    pub fn float(bytes: u64) -> Type {
        if matches!(bytes, 4 | 8) { Type::Float { bytes } } else { Type::Unknown }
    }

    pub fn structure(name: String, read: impl FnOnce() -> Option<Layout> + Send + 'static) -> Type {
        Type::Struct(Arc::new(Struct { name, layout: LazyLock::new(Box::new(read)) }))
    }

    /// Returns a pointer of this size to the type.
    pub fn pointer(self, bytes: u64) -> Type {
        Type::Pointer { bytes, target: Arc::new(self), kind: PointerKind::Plain }
    }

    /// Returns the size, if it is known.
    pub fn bytes(&self) -> Option<u64> {
        match self {
            Type::Integer { bytes, .. } | Type::Float { bytes } | Type::Pointer { bytes, .. } => Some(*bytes),
            Type::Array { element, count } => element.bytes()?.checked_mul(*count),
            Type::Struct(structure) => structure.layout.as_ref().map(|layout| layout.bytes),
            Type::Void | Type::Function | Type::Unknown | Type::Text => None,
        }
    }

    pub fn is_scalar(&self) -> bool {
        matches!(self, Type::Integer { .. } | Type::Float { .. } | Type::Pointer { .. })
    }

    /// Returns whether this is a function, or a pointer to one.
    pub fn is_code(&self) -> bool {
        matches!(self, Type::Function)
            || matches!(self, Type::Pointer { target, .. } if matches!(**target, Type::Function))
    }

    pub fn is_rust_reference(&self) -> bool {
        matches!(self, Type::Pointer { kind: PointerKind::RustReference, .. })
    }

    pub fn is_char(&self) -> bool {
        matches!(self, Type::Integer { bytes: 1, style: Style::Char, .. })
    }

    pub fn is_signed(&self) -> bool {
        matches!(self, Type::Integer { is_signed: true, .. })
    }

    /// Returns the named fields of a structure, including those of its anonymous members and base classes. The
    /// fields of a class precede those of its bases.
    pub fn fields(&self) -> Vec<Field> {
        self.parts().into_iter().filter(|field| !field.name.is_empty()).collect()
    }

    /// Returns whether a name in a class means something else than a field, or fields of several bases.
    pub fn hides(&self, name: &str) -> bool {
        let meaning = |part: Field| {
            let Type::Struct(structure) = &part.ty else { return None };
            let layout = part.name.is_empty().then(|| structure.layout.as_ref())??;
            if layout.hiding.iter().any(|other| other == name) {
                return Some(true);
            }
            let count = |ty: &Type| ty.fields().iter().filter(|field| field.name == name).count();
            let mut own = vec![];
            part.ty.add_own_fields(0, 0, &mut own);
            own.iter().any(|field| field.name == name).then(|| count(&part.ty) < count(self))
        };
        self.parts().into_iter().find_map(meaning).unwrap_or(false)
    }

    /// Like [`Type::fields`], but also returns the structure itself, its anonymous members and its base classes.
    fn parts(&self) -> Vec<Field> {
        let mut fields =
            vec![Field { name: String::new(), is_base: false, offset_bits: 0, bits: None, ty: self.clone() }];
        let mut level = 0..1;
        for _ in 0..DEPTH_MAX {
            for index in level.clone() {
                let Field { is_base, offset_bits, ty, .. } = fields[index].clone();
                if index == 0 || is_base {
                    ty.add_own_fields(offset_bits, 0, &mut fields);
                }
            }
            level = level.end..fields.len();
        }
        fields
    }

    /// Adds the fields of a structure at this offset, and those of its anonymous members.
    fn add_own_fields(&self, offset_bits: u64, depth: u32, fields: &mut Vec<Field>) {
        let Type::Struct(structure) = self else { return };
        let layout = structure.layout.as_ref().filter(|_| depth < DEPTH_MAX && fields.len() < VISITS_MAX);
        for field in layout.iter().flat_map(|layout| &layout.fields) {
            let offset_bits = field.offset_bits.wrapping_add(offset_bits);
            fields.push(Field { offset_bits, ..field.clone() });
            if field.name.is_empty() && !field.is_base {
                field.ty.add_own_fields(offset_bits, depth + 1, fields);
            }
        }
    }

    /// Returns whether this is a reference to a slice or to a string of Rust, which has a pointer and a length.
    pub fn is_slice(&self) -> bool {
        let Type::Struct(structure) = self else { return false };
        let has_fields =
            |layout: &Layout| layout.fields.iter().map(|field| &field.name).eq(["data_ptr", "length"]);
        names_rust_reference(&structure.name) && structure.layout.as_ref().is_some_and(has_fields)
    }

    /// Returns whether this is a reference to a string of Rust.
    pub fn is_str(&self) -> bool {
        matches!(self, Type::Struct(structure) if matches!(structure.name.as_str(), "&str" | "&mut str"))
            && self.is_slice()
    }

    /// Returns whether a class derives from `base`, and C++ may have to adjust a pointer to convert between the two.
    pub fn has_displaced_base(&self, base: &Type) -> bool {
        let Type::Struct(base) = base else { return false };
        let mut parts = self.parts().into_iter().skip(1).filter(|part| part.name.is_empty());
        parts.any(|part| match part.ty {
            Type::Struct(part_type) => {
                part.offset_bits != 0 && !base.name.is_empty() && part_type.name == base.name
            }
            // This is a virtual base class.
            Type::Unknown => !matches!(self, Type::Struct(own) if own.name == base.name),
            _ => false,
        })
    }

    /// Returns the value of one of an enumeration's names.
    pub fn enumerator(&self, name: &str) -> Option<i128> {
        let Type::Integer { style: Style::Enum(names, _), .. } = self else { return None };
        names.iter().find(|(other, _)| other == name).map(|(_, value)| *value)
    }

    /// Names the kind of type in an error message.
    pub fn noun(&self) -> &'static str {
        match self {
            Type::Void => "void",
            Type::Function => "a function",
            Type::Unknown => "a value of unknown type",
            Type::Text => "a string",
            Type::Integer { .. } => "an integer",
            Type::Float { .. } => "a floating-point number",
            Type::Pointer { .. } => "a pointer",
            Type::Array { .. } => "an array",
            Type::Struct(_) => "a structure",
        }
    }
}

/// Returns whether Rust's compiler gives this name to a reference or a box.
pub(crate) fn names_rust_reference(name: &str) -> bool {
    name.starts_with('&') || name.starts_with("alloc::boxed::Box<")
}
