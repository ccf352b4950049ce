//! Reads the running task of Linux, FreeRTOS or Zephyr, and the one to which the kernel switches.

use crate::architecture::Architecture;
use crate::expression::Expression;
use crate::memory_areas::{Area, MemoryAreas};
use crate::types::Type;
use crate::value::{Guest, Missing, Value, read_register};
use heddle_proto::query::Hex;
use heddle_proto::query::tasks::Task;
use std::ops::Range;

/// The maximum length of a task's name.
const NAME_BYTES_MAX: u64 = 256;

pub(crate) type Read<T> = std::result::Result<T, Missing>;

/// The way in which a guest's kernel keeps its tasks.
pub struct Tasks {
    /// The pointer to the running task.
    pub(crate) current: Expression,
    /// The offsets of the name in a task's structure.
    pub(crate) name: Option<Range<u64>>,
    pub(crate) kernel: Kernel,
}

pub(crate) enum Kernel {
    Linux(Linux),
    Rtos(Rtos),
}

pub(crate) struct Linux {
    /// The offsets of fields in `task_struct`.
    pub tgid: u64,
    pub pid: u64,
    pub group_leader: u64,
    pub mm: Option<u64>,
    /// The addresses of `__switch_to(prev, next)` and `__set_task_comm(task, name, is_exec)`.
    pub switch: Option<u64>,
    pub rename: Option<u64>,
    pub architecture: Architecture,
    pub argument_registers: Vec<u16>,
    pub areas: Option<MemoryAreas>,
}

pub(crate) struct Rtos {
    /// The address of each CPU's pointer to its task.
    pub pointers: Vec<u64>,
    /// The address of FreeRTOS's `xSchedulerRunning`. Until that is set, the pointers name the tasks that will run first.
    pub started: Option<u64>,
    /// The variables that could hold tasks without names, and the size of one task.
    pub variables: Vec<(Range<u64>, String)>,
    pub task_bytes: u64,
}

/// The events at which the running task may change. The addresses are ascending.
pub enum Switches {
    /// The executions of these instructions.
    Points(Vec<u64>),
    /// The writes to these addresses.
    Writes(Vec<u64>),
}

/// The task that runs after one of the [`Switches`].
pub struct NextTask {
    /// The task.
    pub task: Task,
    /// Whether the task starts with an empty stack, because it is the first task or runs a new program.
    pub is_fresh: bool,
}

impl Tasks {
    /// Returns the task that a CPU is running.
    pub fn running(&self, guest: &mut dyn Guest) -> Read<Task> {
        self.read(self.running_address(guest)?, guest)
    }

    /// Returns the address of the task that a CPU is running, or 0.
    pub fn running_address(&self, guest: &mut dyn Guest) -> Read<u64> {
        Ok(self.current.integer(guest)? as u64)
    }

    /// Returns whether a CPU runs a task of Linux that has no memory of its own.
    pub(crate) fn lacks_process(&self, guest: &mut dyn Guest) -> bool {
        let Kernel::Linux(Linux { mm: Some(mm), .. }) = self.kernel else { return false };
        self.running_address(guest).and_then(|task| Value::Memory(task).skip(mm).unsigned(8, guest)) == Ok(0)
    }

    /// Describes an address in the running process of Linux 6.1 or later.
    pub fn area(&self, address: u64, guest: &mut dyn Guest) -> Read<Area> {
        self.area_in(self.running_address(guest)?, address, guest)
    }

    /// Like [`Tasks::area`], for the process of any task.
    pub fn area_in(&self, task: u64, address: u64, guest: &mut dyn Guest) -> Read<Area> {
        let Kernel::Linux(Linux { areas: Some(areas), .. }) = &self.kernel else {
            return Err(Missing::Unavailable);
        };
        areas.find(task, address, guest)
    }

    /// Returns whether `wanted` is the process id or thread id of a task, its name or the name of its process.
    pub fn is_selected(&self, task: &Task, wanted: &str) -> bool {
        if let (Some(pid), Ok(wanted)) = (task.pid, wanted.parse::<u32>()) {
            return pid == wanted || task.tid == Some(wanted);
        }
        // The kernel keeps only the start of a long name.
        let bytes_max = self.name.as_ref().map_or(usize::MAX, |name| (name.end - name.start - 1) as usize);
        let kept = String::from_utf8_lossy(&wanted.as_bytes()[..wanted.len().min(bytes_max)]);
        task.address.0 != 0
            && (task.name == wanted || task.name == kept || task.process.as_deref() == Some(&kept))
    }

    /// Returns the events for [`Tasks::next`], if they are known.
    pub fn switches(&self) -> Option<Switches> {
        let sorted = |mut addresses: Vec<u64>, further: Option<u64>| {
            addresses.extend(further);
            addresses.sort_unstable();
            addresses
        };
        Some(match &self.kernel {
            Kernel::Linux(linux) => Switches::Points(sorted(vec![linux.switch?], linux.rename)),
            Kernel::Rtos(rtos) => Switches::Writes(sorted(rtos.pointers.clone(), rtos.started)),
        })
    }

    /// Examines the guest before the instruction at `pc`, or after its write to `address`. Returns `None` if the event
    /// does not concern this CPU.
    pub fn next(&self, pc: u64, address: u64, guest: &mut dyn Guest) -> Read<Option<NextTask>> {
        let linux = match &self.kernel {
            Kernel::Linux(linux) => linux,
            Kernel::Rtos(rtos) => {
                let task = self.running(guest)?;
                return Ok(Some(NextTask {
                    is_fresh: task.address.0 != 0 && rtos.started == Some(address),
                    task,
                }));
            }
        };
        let [first, second, third] = [0, 1, 2].map(|index| {
            let register = linux.argument_registers.get(index).ok_or(Missing::Unavailable)?;
            read_register(guest, linux.architecture, *register)
        });
        if Some(pc) == linux.switch {
            return Ok(Some(NextTask { task: self.read(second?, guest)?, is_fresh: false }));
        }
        let mut task = self.running(guest)?;
        if task.address.0 != first? {
            return Ok(None);
        }
        task.name = self.name_at(second?, guest)?;
        if task.pid == task.tid {
            task.process = Some(task.name.clone());
        }
        Ok(Some(NextTask { task, is_fresh: third? as u8 != 0 }))
    }

    /// Returns whether the kernel uses only one CPU. All others then seem to run the same task.
    pub fn has_one_cpu(&self) -> bool {
        matches!(&self.kernel, Kernel::Rtos(rtos) if rtos.pointers.len() == 1)
    }

    /// Returns the structure of a task.
    pub(crate) fn task_type(&self) -> Type {
        let Type::Pointer { target, .. } = &self.current.ty else { return Type::Unknown };
        (**target).clone()
    }

    /// Returns whether the kernel is FreeRTOS or Zephyr.
    pub fn is_rtos(&self) -> bool {
        matches!(self.kernel, Kernel::Rtos(_))
    }

    /// Returns the task whose structure is at an address.
    pub fn read(&self, address: u64, guest: &mut dyn Guest) -> Read<Task> {
        let mut task = Task::default();
        if address == 0 {
            return Ok(task);
        }
        let name_offset = self.name.as_ref().map_or(0, |name| name.start);
        task.address = Hex(address);
        task.name = self.name_at(address.wrapping_add(name_offset), guest)?;
        match &self.kernel {
            Kernel::Linux(linux) => {
                let mut number = |offset, bytes| Value::Memory(address).skip(offset).unsigned(bytes, guest);
                task.pid = Some(number(linux.tgid, 4)? as u32);
                task.tid = Some(number(linux.pid, 4)? as u32);
                let leader = number(linux.group_leader, 8)? as u64;
                task.process = self.name_at(leader.wrapping_add(name_offset), guest).ok();
            }
            // Zephyr does not initialize the name of the thread in which it boots.
            Kernel::Rtos(rtos)
                if task.name.is_empty()
                    || task.name.contains(|c: char| c.is_control() || c == '\u{fffd}') =>
            {
                task.name = rtos.variable_name(address);
            }
            Kernel::Rtos(_) => {}
        }
        Ok(task)
    }

    fn name_at(&self, address: u64, guest: &mut dyn Guest) -> Read<String> {
        let bytes = self.name.as_ref().map_or(0, |name| name.end - name.start - 1).min(NAME_BYTES_MAX);
        let name = Value::Memory(address).string(bytes, true, guest).or(Err(Missing::Unmapped))?;
        Ok(String::from_utf8_lossy(&name).into())
    }
}

impl Rtos {
    /// Names a task after the variable that holds it, or else after its address.
    fn variable_name(&self, address: u64) -> String {
        let named =
            self.variables.iter().find(|(range, _)| range.contains(&address)).and_then(|(range, name)| {
                let offset = address - range.start;
                let bytes = range.end - range.start;
                if bytes > self.task_bytes && [offset, bytes].iter().all(|bytes| bytes % self.task_bytes == 0)
                {
                    return Some(format!("{name}[{}]", offset / self.task_bytes));
                }
                (offset == 0).then(|| name.trim_start_matches("_k_thread_obj_").into())
            });
        named.unwrap_or_else(|| Hex(address).to_string())
    }
}
