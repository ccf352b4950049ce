// A cooperative scheduler for three tasks, which has the variables of FreeRTOS or, with -DZEPHYR, those of Zephyr.

#ifdef ZEPHYR
struct k_thread { void *context[5]; } red, workers[2];
struct { struct { int nested; struct k_thread *current; } cpus[1]; } _kernel;
#define CURRENT _kernel.cpus[0].current
#else
struct tcb { void *context[5]; char pcTaskName[12]; };
struct tcb red = { {0}, "red" }, workers[2] = { { {0}, "workers[0]" }, { {0}, "workers[1]" } }, *volatile pxCurrentTCB;
volatile long xSchedulerRunning;
#define CURRENT pxCurrentTCB
#endif

typeof(&red) const all[] = { &red, &workers[0], &workers[1] };
volatile unsigned turn, last_worker;

void on_tick(void) { acknowledge_timer(); }
void on_fault(void) {}
void start_task(void);

__attribute__((noipa)) void restore(void) {
    if (CURRENT->context[1]) __builtin_longjmp(CURRENT->context, 1);
}

__attribute__((noipa)) void yield(void) {
    if (__builtin_setjmp(CURRENT->context)) return;
    CURRENT = all[++turn % 3];
    restore();
    start_task();
}

// The task with number N calls this function with N, and so does N + 1 units of work.
__attribute__((noipa)) void work(unsigned number) {
    last_worker = number;
    for (volatile unsigned i = 0; i < 20000 * (number + 1); i++) {}
}

__attribute__((noipa)) void step(unsigned number) {
    yield();
    work(number);
    if (turn == 62) finish();
}

__attribute__((noipa)) void body_0(void) { for (;;) step(0); }
__attribute__((noipa)) void body_1(void) { for (;;) step(1); }
__attribute__((noipa)) void body_2(void) { for (;;) step(2); }

// Each stack lies below that of the previous task.
__attribute__((noipa)) void start_task(void) {
    volatile char gap[512];
    gap[0] = 0;
    (turn == 0 ? body_0 : turn == 1 ? body_1 : body_2)();
    gap[1] = 0;
}

// Startup code clears the kernel's variables, which is no switch of tasks.
__attribute__((noipa)) void clear(void) { CURRENT = 0; }

void run(void) {
    clear();
    CURRENT = &red;
#ifndef ZEPHYR
    for (volatile unsigned i = 0; i < 1000; i++) {}
    xSchedulerRunning = 1;
#endif
#ifdef TICKS
    start_timer();
#endif
    start_task();
}
