//! Renumbers gdb's registers for a board whose clusters have different CPUs.
//!
//! gdb reads one description of the registers, and uses its numbers for every thread. QEMU numbers them for each cluster.

use crate::qemu::gdb_registers::{self, Registers};
use crate::qemu::stepper::Stepper;
use anyhow::Result;
use std::collections::BTreeMap;

/// The reply for a register that a CPU lacks.
const UNAVAILABLE: &[u8] = b"xx";
/// The packet that QEMU answers with the first thread of the selected CPU's cluster.
const WHICH_CLUSTER: &[u8] = b"qC";

/// The registers of each cluster that gdb has used.
#[derive(Default)]
pub(super) struct Clusters {
    registers: BTreeMap<Vec<u8>, Registers>,
    /// The cluster whose description gdb has.
    described: Option<Vec<u8>>,
}

impl Clusters {
    /// Notes that gdb reads the description of the selected CPU.
    pub(super) fn describe(&mut self, qemu: &mut Stepper) -> Result<()> {
        self.described = Some(self.selected(qemu)?);
        Ok(())
    }

    /// Returns `packet` with the selected CPU's number for the register that it reads or writes, or else the reply for gdb.
    pub(super) fn renumber(
        &mut self,
        qemu: &mut Stepper,
        packet: &[u8],
    ) -> Result<Result<Vec<u8>, &'static [u8]>> {
        let ([kind @ (b'p' | b'P'), rest @ ..], Some(described)) = (packet, self.described.clone()) else {
            return Ok(Ok(packet.into()));
        };
        let selected = self.selected(qemu)?;
        if selected == described {
            return Ok(Ok(packet.into()));
        }
        let (number, value) = rest.split_at(rest.iter().take_while(|byte| **byte != b'=').count());
        let number = u32::from_str_radix(&String::from_utf8_lossy(number), 16).ok();
        let wanted = number.and_then(|number| self.registers[&described].get(&number));
        Ok(match self.registers[&selected].iter().find(|(_, register)| Some(*register) == wanted) {
            Some((own, _)) => Ok([&[*kind], format!("{own:x}").as_bytes(), value].concat()),
            None if value.is_empty() => Err(UNAVAILABLE),
            None => Err(b"E14"),
        })
    }

    /// Returns the cluster of the selected CPU, and reads its registers if they are not known.
    fn selected(&mut self, qemu: &mut Stepper) -> Result<Vec<u8>> {
        let cluster = qemu.ask_gdb_server(WHICH_CLUSTER)?;
        if !self.registers.contains_key(&cluster) {
            self.registers.insert(cluster.clone(), gdb_registers::read(qemu)?);
        }
        Ok(cluster)
    }
}
