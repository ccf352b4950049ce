//! The tasks and mutexes of FreeRTOS. The list that contains a task gives its state.

use super::{Kernel, Listing, Mutex, Role, Waiter};
use crate::object::Object;
use crate::scope::Globals;
use crate::tasks::Read;
use crate::types::{Namespace, Type};
use crate::value::{Guest, Missing, Value};
use heddle_proto::query::task_list::TaskState;

const BLOCKING: [&str; 20] = [
    "ulTaskGenericNotifyTake",
    "ulTaskNotifyTake",
    "vTaskDelay",
    "vTaskDelayUntil",
    "vTaskSuspend",
    "xEventGroupSync",
    "xEventGroupWaitBits",
    "xQueueGenericReceive",
    "xQueueGenericSend",
    "xQueuePeek",
    "xQueueReceive",
    "xQueueSelectFromSet",
    "xQueueSemaphoreTake",
    "xQueueTakeMutexRecursive",
    "xStreamBufferReceive",
    "xStreamBufferSend",
    "xTaskDelayUntil",
    "xTaskGenericNotifyWait",
    "xTaskNotifyWait",
    "xTaskPeriodicDelay",
];
const DELAYED_LISTS: [&str; 2] = ["xDelayedTaskList1", "xDelayedTaskList2"];
const WAITING_NOTIFICATION: u8 = 1;
const PRIORITIES_MAX: u64 = 1024;
const QUEUE: &str = "QueueDefinition";
const STATE_LIST: &str = "xStateListItem.pxContainer|pvContainer";
const EVENT_LIST: &str = "xEventListItem.pxContainer|pvContainer";

pub(super) struct FreeRtos {
    task: Type,
    queue: Option<Type>,
    ready: Vec<Object>,
    delayed: Vec<Object>,
    /// The tasks that are suspended, or wait without a timeout.
    suspended: Option<Object>,
    /// The tasks that an interrupt has woken while the scheduler is suspended. They are in another list too.
    pending: Option<Object>,
    /// The tasks whose memory the idle task has yet to free.
    terminated: Option<Object>,
    count: Option<Object>,
}

impl FreeRtos {
    pub fn new(globals: &Globals, task: Type) -> FreeRtos {
        let ready = globals.object("pxReadyTasksLists").and_then(|lists| {
            let Type::Array { count, .. } = lists.ty else { return None };
            (0..count.min(PRIORITIES_MAX)).map(|priority| lists.element(priority).ok()).collect()
        });
        FreeRtos {
            task,
            queue: globals.find_type(Namespace::Tag, QUEUE),
            ready: ready.unwrap_or_default(),
            suspended: globals.object("xSuspendedTaskList"),
            delayed: DELAYED_LISTS.into_iter().filter_map(|name| globals.object(name)).collect(),
            pending: globals.object("xPendingReadyList"),
            terminated: globals.object("xTasksWaitingTermination"),
            count: globals.object("uxCurrentNumberOfTasks"),
        }
    }
}

impl Kernel for FreeRtos {
    fn role(&self, function: &str) -> Option<Role> {
        match function {
            // The functions that create a task do not get its address, or are inlined.
            "vListInitialiseItem" if !self.ready.is_empty() => {
                Some(Role::Creates(self.task.at(0).field("xStateListItem").ok()?.address))
            }
            _ => BLOCKING.contains(&function).then_some(Role::Waits),
        }
    }

    fn continues_call(&self, function: &str) -> bool {
        ["vPort", "vTaskExitCritical", "vTaskYield", "xTaskResumeAll"]
            .iter()
            .any(|start| function.starts_with(start))
    }

    fn list(&self, running: u64, guest: &mut dyn Guest) -> Option<Listing> {
        let item = self.task.at(0).field("xStateListItem").ok().filter(|_| !self.ready.is_empty())?;
        let mut listing = Listing::new();
        for list in self.ready.iter().chain(&self.delayed).chain(&self.suspended).chain(&self.terminated) {
            let end = list.field("xListEnd").ok()?;
            // The lists are zero until the first task is created.
            let first = end.number("pxNext", guest).map(|first| if first == 0 { end.address } else { first });
            let items = listing.walk(first, end.address, |at| item.ty.at(at).number("pxNext", guest));
            listing.tasks.extend(items.into_iter().map(|at| at.wrapping_sub(item.address)));
        }
        listing.tasks.extend((running != 0 && !listing.tasks.contains(&running)).then_some(running));
        let count = self.count.as_ref().and_then(|count| count.read(guest).ok());
        listing.is_complete &= count.is_none_or(|count| count <= listing.tasks.len() as u64);
        Some(listing)
    }

    fn state(&self, task: u64, guest: &mut dyn Guest) -> Read<TaskState> {
        let task = self.task.at(task);
        let list = task.number(STATE_LIST, guest)?;
        let event_list = task.number(EVENT_LIST, guest)?;
        let is_among = |lists: &[Object], address| lists.iter().any(|one| one.address == address);
        if is_among(&self.ready, list) || is_among(self.pending.as_slice(), event_list) {
            Ok(TaskState::Ready)
        } else if is_among(self.suspended.as_slice(), list) {
            let is_waiting = event_list != 0 || awaits_notification(&task, guest);
            Ok(if is_waiting { TaskState::Waiting } else { TaskState::Suspended })
        } else if is_among(&self.delayed, list) {
            Ok(TaskState::Waiting)
        } else if is_among(self.terminated.as_slice(), list) {
            Ok(TaskState::Exited)
        } else {
            Err(Missing::Unavailable)
        }
    }

    fn mutex(&self, waiter: &Waiter, guest: &mut dyn Guest) -> Option<Mutex> {
        let queue = self.queue.as_ref()?;
        let list = self.task.at(waiter.task).number(EVENT_LIST, guest).ok()?;
        let queue = queue.at(list.checked_sub(queue.at(0).field("xTasksWaitingToReceive").ok()?.address)?);
        // The list may also be that of an event group, or of the tasks that wait to send.
        let shape = ["pcHead", "uxLength", "uxItemSize", "uxMessagesWaiting"]
            .map(|path| queue.number(path, guest).ok());
        if shape != [0, 1, 0, 0].map(Some) {
            return None;
        }
        Some(Mutex { address: queue.address, tag: QUEUE, holder: Some(self.holder(queue.address, guest)?) })
    }

    fn holder(&self, mutex: u64, guest: &mut dyn Guest) -> Option<u64> {
        let queue = self.queue.as_ref()?.at(mutex);
        let holder = queue.field("u.xSemaphore.xMutexHolder").or_else(|_| queue.field("pcTail")).ok()?;
        holder.read(guest).ok().filter(|holder| *holder != 0)
    }
}

/// Checks a task's notification states, of which there was only one before version 10.4.
fn awaits_notification(task: &Object, guest: &mut dyn Guest) -> bool {
    let Ok(states) = task.field("ucNotifyState") else { return false };
    let states = Value::Memory(states.address).string(states.ty.bytes().unwrap_or(0), false, guest);
    states.is_ok_and(|states| states.contains(&WAITING_NOTIFICATION))
}
