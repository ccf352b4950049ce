//! A guest's files: checks those that a user gives, stores them as blocks, and reads them back.

pub mod blocks;
pub mod disk_image;
pub mod input_file;
pub(crate) mod replaced_file;
pub mod replacement;
pub mod symbol_files;
