//! A guest's files: checks those that a user gives, stores them as blocks, and reads them back.

pub mod blocks;
pub mod disk_image;
pub mod input_file;
pub(crate) mod replaced_file;
pub mod replacement;
pub mod source_files;
pub mod symbol_files;
