//! Findings: the divergences of a batch, grouped by cause.
