// Tasks that hang in a small kernel with the names of FreeRTOS or, with -DZEPHYR, those of Zephyr. A trap chooses the
// next task, which starts to run only after that trap has returned.

#define KEPT __attribute__((noipa))
enum { READY, BLOCKED, DEAD };

#ifdef ZEPHYR
typedef struct { void *first; } queue;
typedef struct k_thread { struct { queue *pended_on; unsigned char thread_state; } base; char name[12]; } task;
typedef struct k_mutex { queue wait_q; task *owner; } mutex;
typedef struct k_sem { queue wait_q; task *owner; } semaphore;
struct { struct { task *current; } cpus[1]; } _kernel;
#define CURRENT _kernel.cpus[0].current
#define NAME name
#define HOLDER owner
#define QUEUE wait_q
#define take_mutex z_impl_k_mutex_lock
#define take_semaphore z_impl_k_sem_take
#define yield z_swap

static void set_state(task *t, int state, queue *on) {
    t->base.pended_on = on;
    t->base.thread_state = state == BLOCKED ? (on ? 2 : 16) : state == DEAD ? 8 : 128;
}
KEPT void z_setup_new_thread(task *new_thread) { set_state(new_thread, READY, 0); }
#define announce z_setup_new_thread
#else
typedef struct item { struct item *pxNext; struct list *pxContainer; } item;
typedef struct list { item xListEnd; } queue;
typedef struct { void *pxTopOfStack; item xStateListItem, xEventListItem; char pcTaskName[12]; } task;
typedef struct QueueDefinition {
    char *pcHead;
    union { struct { task *xMutexHolder; } xSemaphore; } u;
    queue xTasksWaitingToReceive;
    long uxMessagesWaiting, uxLength, uxItemSize;
} mutex, semaphore;
queue pxReadyTasksLists[2], xSuspendedTaskList;
task *volatile pxCurrentTCB;
#define CURRENT pxCurrentTCB
#define NAME pcTaskName
#define HOLDER u.xSemaphore.xMutexHolder
#define QUEUE xTasksWaitingToReceive
#define take_mutex xQueueSemaphoreTake
#define take_semaphore xQueueReceive
#define yield vPortYield

static void set_state(task *t, int state, queue *on) {
    item *own = &t->xStateListItem, *before = own;
    if (own->pxContainer) {
        while (before->pxNext != own) before = before->pxNext;
        before->pxNext = own->pxNext;
    }
    queue *to = own->pxContainer = state == BLOCKED ? &xSuspendedTaskList : state == DEAD ? 0 : &pxReadyTasksLists[1];
    if (to) own->pxNext = to->xListEnd.pxNext ?: &to->xListEnd, to->xListEnd.pxNext = own;
    t->xEventListItem.pxContainer = on;
}
KEPT void vListInitialiseItem(item *own) { set_state((task *)((void **)own - 1), READY, 0); }
#define announce(t) vListInitialiseItem(&(t)->xStateListItem)
#endif

enum { COUNT = 8 };
task tasks[COUNT];
struct { void *context[5]; void (*body)(void); volatile int state; } slots[COUNT];
__attribute__((aligned(16))) char stacks[COUNT][2048];

void on_tick(void) { acknowledge_timer(); }

KEPT void on_fault(void) {
    long next = CURRENT - tasks;
    do next = (next + 1) % COUNT; while (slots[next].state != READY);
    CURRENT = &tasks[next];
}

KEPT void resume(void) {
    long own = CURRENT - tasks;
    if (slots[own].context[1]) __builtin_longjmp(slots[own].context, 1);
    __asm__ volatile(
#if defined __riscv
        "mv sp, %0; li ra, 0; jr %1"
#elif defined __aarch64__
        "mov sp, %0; mov x16, %1; mov x29, 0; mov x30, 0; br x16"
#elif defined __arm__
        "mov sp, %0; mov r12, %1; mov lr, #0; bx r12"
#else
        "mov %0, %%rsp; push $0; jmp *%1"
#endif
        : : "r"(stacks[own + 1]), "r"(slots[own].body) : "memory");
}

KEPT void yield(void) {
    if (__builtin_setjmp(slots[CURRENT - tasks].context)) return;
    FAULT;
    __asm__ volatile("" : : : "memory");
    resume();
}

static void stop(int state, queue *on) {
    set_state(CURRENT, slots[CURRENT - tasks].state = state, on);
    yield();
}

static void create(int slot, const char *name, void (*body)(void)) {
    for (volatile char *to = tasks[slot].NAME; (*to++ = *name++);) {}
    slots[slot].body = body;
    slots[slot].context[1] = 0;
    slots[slot].state = READY;
    announce(&tasks[slot]);
}

// The arguments are dead by the time that the task blocks, so only the start of the call shows them.
KEPT void take_mutex(mutex *object, int ticks) {
    if (object->HOLDER) stop(BLOCKED, &object->QUEUE);
    object->HOLDER = CURRENT;
}

KEPT void take_semaphore(semaphore *object, int ticks) { stop(BLOCKED, &object->QUEUE); }

// `data` is no mutex, but points to a task where a mutex has its holder.
#ifdef ZEPHYR
mutex bus, spare, own;
struct { int id; mutex lock; } sensors[2];
semaphore data = { .owner = tasks };
#define SPARE &spare
#define OWN &own
#define BUS &bus
#define SENSOR &sensors[1].lock
#define DATA &data
#else
union { void *aligned; char bytes[5 * sizeof(mutex)]; } heap;
#define AT(index) (mutex *)(heap.bytes + index * sizeof(mutex))
mutex *bus = AT(0), *data = AT(2), *spare = AT(3);
struct { int id; mutex *lock; } sensors[2] = { [1].lock = AT(1) };
#define SPARE spare
#define OWN AT(4)
#define BUS bus
#define SENSOR sensors[1].lock
#define DATA data
#endif
volatile int progress;

KEPT void take(mutex *object, int ticks) {
    take_mutex(object, ticks); // @take
    progress++;
}

KEPT void left(void) { take(BUS, 1); yield(); take(SENSOR, 2); for (;;) {} }
KEPT void right(void) { take(SENSOR, 3); yield(); take(BUS, 4); for (;;) {} }
KEPT void poller(void) { take_semaphore(DATA, 5); for (;;) {} }
KEPT void spinner(void) { for (;;) yield(); }
KEPT void brief(void) { take(SPARE, 6); stop(DEAD, 0); for (;;) {} }
KEPT void orphan(void) { take(SPARE, 7); for (;;) {} }

// The first job leaves no frame, and returns to the same place as the second.
KEPT void first_job(void) { take_mutex(OWN, 8); }
KEPT void second_job(void) { stop(BLOCKED, 0); progress++; }
void (*volatile jobs[])(void) = { first_job, second_job };
KEPT void worker(void) { for (volatile int job = 0;; job++) jobs[job](); }

KEPT void hung(void) { finish(); }

KEPT void boss(void) {
    for (int round = 0; round < 4; round++) {
        for (volatile unsigned i = 0; i < 500000; i++) {}
        yield();
    }
    create(5, "again", brief);
#ifdef RESTARTS
    yield();
#endif
    hung();
    progress++;
}

KEPT void z_cstart(void) { progress = 0; }

void run(void) {
#ifdef ZEPHYR
    static task placeholder;
    z_cstart();
    *(task *volatile *)&CURRENT = &placeholder;
#else
    bus->uxLength = sensors[1].lock->uxLength = data->uxLength = spare->uxLength = 1;
    data->pcHead = stacks[0];
    data->HOLDER = tasks;
#endif
    create(0, "boss", boss);
    create(1, "left", left);
    create(2, "right", right);
    create(3, "poller", poller);
    create(4, "spinner", spinner);
    create(5, "brief", brief);
    create(6, "orphan", orphan);
    create(7, "worker", worker);
    CURRENT = tasks;
    start_timer();
    resume();
}
