//! Reads a kernel's structures by the names of their fields.

use crate::types::Type;
use crate::value::{Guest, Missing, Value};

/// A typed value in the guest's memory.
#[derive(Clone)]
pub(crate) struct Object {
    pub ty: Type,
    pub address: u64,
}

impl Type {
    /// Returns the value of this type at an address. At 0, the addresses of its fields are their offsets.
    pub fn at(&self, address: u64) -> Object {
        Object { ty: self.clone(), address }
    }

    /// Returns the name of a structure.
    pub fn tag(&self) -> Option<&str> {
        let Type::Struct(structure) = self else { return None };
        Some(&structure.name)
    }
}

impl Object {
    /// Returns the field at a path such as `base.state`. Names that differ between versions are written as `old|new`.
    pub fn field(&self, path: &str) -> Result<Object, Missing> {
        path.split('.').try_fold(self.clone(), |outer, names| {
            let field =
                outer.ty.fields().into_iter().find(|field| names.split('|').any(|name| name == field.name));
            let field = field.ok_or(Missing::Unavailable)?;
            Ok(field.ty.at(outer.address.wrapping_add(field.offset_bits / 8)))
        })
    }

    /// Returns an element of an array.
    pub fn element(&self, index: u64) -> Result<Object, Missing> {
        let Type::Array { element, .. } = &self.ty else { return Err(Missing::Unavailable) };
        let bytes = element.bytes().ok_or(Missing::Unavailable)?;
        Ok(element.at(self.address.wrapping_add(index.wrapping_mul(bytes))))
    }

    /// Reads the integer or the pointer in a field.
    pub fn number(&self, path: &str, guest: &mut dyn Guest) -> Result<u64, Missing> {
        self.field(path)?.read(guest)
    }

    /// Reads an integer or a pointer.
    pub fn read(&self, guest: &mut dyn Guest) -> Result<u64, Missing> {
        Ok(Value::Memory(self.address).integer(&self.ty, guest)? as u64)
    }

    /// Returns the target of the pointer in a field.
    pub fn follow(&self, path: &str, guest: &mut dyn Guest) -> Result<Object, Missing> {
        let pointer = self.field(path)?;
        let Type::Pointer { target, .. } = &pointer.ty else { return Err(Missing::Unavailable) };
        Ok(target.at(pointer.read(guest)?))
    }
}
