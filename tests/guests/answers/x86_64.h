// A PC, which starts the program through multiboot. The first 2 MiB are mapped.

__asm__(
    ".macro gate vector, handler; mov $\\handler, %eax; mov %ax, idt + 16*\\vector; movl $0x8e000008, idt + 16*\\vector + 2\n"
    "    shr $16, %eax; mov %ax, idt + 16*\\vector + 6; .endm\n"
    ".macro save; .irp r, rax,rcx,rdx,rsi,rdi; push %\\r; .endr; .endm\n"
    ".macro load; .irp r, rdi,rsi,rdx,rcx,rax; pop %\\r; .endr; .endm\n"
    ".section .start,\"ax\"; .globl _start; .code32\n"
    ".long 0x1badb002, 0, -0x1badb002\n"
    "_start: movl $tables + 0x1003, tables; movl $tables + 0x2003, tables + 0x1000; movl $0x83, tables + 0x2000\n"
    "    mov $tables, %eax; mov %eax, %cr3; mov $0x20, %eax; mov %eax, %cr4\n"
    "    mov $0xc0000080, %ecx; rdmsr; or $0x100, %eax; wrmsr; mov $0x80000011, %eax; mov %eax, %cr0\n"
    "    lgdt gdt_pointer; ljmp $8, $1f; .code64\n"
    "1:  mov $0x200000, %esp; xor %eax, %eax; mov %eax, %ss; gate 8, timer_stub; gate 14, stub; lidt idt_pointer; call run\n"
    "stub: add $8, %rsp; save; call on_fault; load; addq $2, (%rsp); iretq\n"
    "timer_stub: save; call on_tick; load; iretq\n"
    ".data; gdt: .quad 0, 0x00af9b000000ffff; gdt_pointer: .word 15; .quad gdt; idt_pointer: .word 255; .quad idt\n"
    ".bss; .balign 4096; tables: .space 0x3000; idt: .space 256\n"
    ".text");

#define FAULT __asm__ volatile("mov %%eax, (%%rax)" : : "a"(0x70000000ul))

static void out(unsigned short port, unsigned char value) {
    __asm__ volatile("outb %0, %1" : : "a"(value), "Nd"(port));
}

static void acknowledge_timer(void) {
    out(0x20, 0x20);
}

static void start_timer(void) {
    // The BIOS has given the timer the vector 8.
    out(0x21, 0xfe);
    out(0x43, 0x34);
    out(0x40, 600 & 0xff);
    out(0x40, 600 >> 8);
    __asm__ volatile("sti");
}

static void finish(void) {
    out(0x64, 0xfe);
    for (;;) {}
}
