//! TEMPORARY: empty, because `debug` now serves both emulators.
