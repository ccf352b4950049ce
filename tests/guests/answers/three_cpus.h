// Starts three CPUs, each of which calls `work` with its number.

#define NOINLINE __attribute__((noipa))
#define CPUS 3

void work(unsigned cpu);

#if defined __x86_64__
#define SLEEP "cli; hlt"
#define RELAX "pause"
__asm__(
    ".code16; trampoline: lgdtl %cs:1f - trampoline; mov $0x20, %eax; mov %eax, %cr4; mov $tables, %eax; mov %eax, %cr3\n"
    "    mov $0xc0000080, %ecx; rdmsr; or $0x100, %eax; wrmsr; mov $0x80000011, %eax; mov %eax, %cr0; ljmpl $8, $secondary\n"
    "1:  .word 15; .long gdt; .code64\n"
    "secondary: mov $1, %eax; cpuid; shr $24, %ebx; imul $-0x4000, %ebx, %esp; add $0x200000, %esp\n"
    "    lidt idt_pointer; mov %ebx, %edi; call work");

NOINLINE void run(void) {
    extern unsigned long tables[], trampoline[];
    static unsigned long high_pages[512] __attribute__((aligned(4096)));
    high_pages[503] = 0xfee00083;
    tables[512 + 3] = (unsigned long)high_pages + 3;
    for (unsigned word = 0; word < 16; word++) ((volatile unsigned long *)0x8000)[word] = trampoline[word];
    __asm__ volatile("" : : : "memory");
    // INIT and STARTUP, to all other CPUs.
    *(volatile unsigned *)0xfee00300 = 0xc4500;
    *(volatile unsigned *)0xfee00300 = 0xc4608;
    work(0);
}
#elif defined __aarch64__
#define SLEEP "wfi"
#define RELAX "yield"
__asm__("secondary: mov x1, 0x40200000; sub sp, x1, 0; lsl x1, x0, 14; sub sp, sp, x1; adr x1, stub - 0x200; msr vbar_el1, x1; bl work");

NOINLINE void run(void) {
    // PSCI's CPU_ON.
    for (unsigned long cpu = 1; cpu < CPUS; cpu++)
        __asm__ volatile("mov x0, 0xc4000000; add x0, x0, 3; mov x1, %0; adr x2, secondary; mov x3, %0; hvc 0"
                         : : "r"(cpu) : "x0", "x1", "x2", "x3");
    work(0);
}
#else
#define SLEEP "wfi"
#define RELAX "nop"
__asm__(".globl run; run: csrr a0, mhartid; slli t0, a0, 14; sub sp, sp, t0; csrr t1, mscratch; sub t1, t1, t0; csrw mscratch, t1; call work");
#endif
