//! Finds the file that a Linux process has mapped at an address.
//!
//! Since Linux 6.1, the areas of a process are in a maple tree. Each node has a parent, then the last address of each
//! child but the last, and then the children. The low byte of a pointer to a node has the node's type.

use crate::value::{Guest, Missing, Value};

const DEPTH_MAX: usize = 16;
const NAME_BYTES_MAX: u64 = 255;
const VM_EXEC: u64 = 4;
/// The types of a leaf and of an inner node, and their numbers of children.
const LEAF: u64 = 1;
const INNER: u64 = 3;
const LEAF_CHILDREN: u64 = 16;
const INNER_CHILDREN: u64 = 10;

/// The contents of an address in a process.
#[derive(Debug, PartialEq, Eq)]
pub enum Area {
    /// Data, or nothing.
    NoCode,
    /// Code without a file, such as the vDSO or that of a JIT compiler.
    AnonymousCode,
    /// The code of the process's program, with the name of its file.
    Program(String),
    /// The code of another file, with its name.
    Library(String),
}

/// The offsets of the fields that lead from a task to its files.
pub(crate) struct MemoryAreas {
    mm: u64,
    root: u64,
    program: u64,
    flags: u64,
    file: u64,
    dentry: u64,
    name: u64,
}

impl MemoryAreas {
    /// `offset` finds a field of a structure. Returns `None` if the kernel lacks one.
    pub fn new(offset: impl Fn(&str, &str) -> Option<u64>) -> Option<MemoryAreas> {
        Some(MemoryAreas {
            mm: offset("task_struct", "mm")?,
            root: offset("mm_struct", "mm_mt")? + offset("maple_tree", "ma_root")?,
            program: offset("mm_struct", "exe_file")?,
            flags: offset("vm_area_struct", "vm_flags")?,
            file: offset("vm_area_struct", "vm_file")?,
            dentry: offset("file", "f_path")? + offset("path", "dentry")?,
            name: offset("dentry", "d_name")? + offset("qstr", "name")?,
        })
    }

    /// Describes an address in the process of `task`.
    pub fn find(&self, task: u64, address: u64, guest: &mut dyn Guest) -> Result<Area, Missing> {
        let mut word =
            |base: u64, offset: u64| Ok(Value::Memory(base).skip(offset).unsigned(8, guest)? as u64);
        let mm = word(task, self.mm)?;
        let area = look_up(word(mm, self.root)?, address, &mut word)?;
        if area == 0 || word(area, self.flags)? & VM_EXEC == 0 {
            return Ok(Area::NoCode);
        }
        let file = word(area, self.file)?;
        if file == 0 {
            return Ok(Area::AnonymousCode);
        }
        let kind = if file == word(mm, self.program)? { Area::Program } else { Area::Library };
        let dentry = word(file, self.dentry)?;
        let name = Value::Memory(word(dentry, self.name)?).string(NAME_BYTES_MAX, true, guest);
        Ok(kind(String::from_utf8_lossy(&name.or(Err(Missing::Unmapped))?).into()))
    }
}

/// Returns the entry for `address` in the tree at `pointer`, which is 0 between the areas.
fn look_up(
    mut pointer: u64,
    address: u64,
    word: &mut impl FnMut(u64, u64) -> Result<u64, Missing>,
) -> Result<u64, Missing> {
    for _ in 0..DEPTH_MAX {
        let node = pointer & !0xff;
        let kind = pointer >> 3 & 0xf;
        let children = match kind {
            LEAF => LEAF_CHILDREN,
            INNER => INNER_CHILDREN,
            _ => break,
        };
        let mut index = 0;
        while index < children - 1 && (1..address).contains(&word(node, 8 * (1 + index))?) {
            index += 1;
        }
        pointer = word(node, 8 * (children + index))?;
        if kind == LEAF {
            return Ok(pointer);
        }
    }
    Err(Missing::Unavailable)
}
