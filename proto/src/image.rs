//! The reference by which a recording names one of its guest's files.

use crate::Hash;
use serde::{Deserialize, Serialize};

/// A reference to a file in the content-addressed block store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The BLAKE3 hash of the whole file.
    pub hash: Hash,
    /// The file's length in bytes.
    pub bytes: u64,
    /// The hash of the index block, which lists the file's blocks.
    pub index: Hash,
    /// The file name that the user gave. It is used only for display.
    pub name: String,
}
