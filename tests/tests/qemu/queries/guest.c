// A multiboot guest whose calls, writes, traps and instruction counts follow from this source. The tests find source
// lines by their text. Compile it without optimization, and with -DIS_FAULTY=0 or 1.

#define ROUNDS 40

__asm__(
    ".text\n"
    ".long 0x1badb002, 0, -0x1badb002\n"
    ".globl _start\n"
    "_start: mov $0x200000, %esp\n"
    "    xor %ebp, %ebp\n"
    "    lgdt gdt_pointer\n"
    "    lidt idt_pointer\n"
    "    mov $skip_instruction, %eax\n"
    "    mov %ax, invalid_opcode_gate\n"
    "    shr $16, %eax\n"
    "    mov %ax, invalid_opcode_gate + 6\n"
    "    call main\n"
    "    mov $0xfe, %al\n"
    "    out %al, $0x64\n"
    "1:  hlt\n"
    "    jmp 1b\n"
    "skip_instruction: addl $2, (%esp)\n"
    "    iret\n"
    // Each call runs 600,002 instructions.
    "spin: mov $300000, %ecx\n"
    "1:  dec %ecx\n"
    "    jnz 1b\n"
    "    ret\n"
    ".data\n"
    "gdt: .quad 0, 0x00cf9b000000ffff, 0x00cf93000000ffff\n"
    "gdt_pointer: .word 23\n"
    "    .long gdt\n"
    "idt: .fill 6, 8, 0\n"
    "invalid_opcode_gate: .word 0, 8, 0x8e00, 0\n"
    "idt_pointer: .word 55\n"
    "    .long idt\n"
    ".text\n");

void spin(void);

volatile unsigned is_faulty = IS_FAULTY;
volatile unsigned total;
volatile unsigned history[ROUNDS];

void print(const char *text) {
    for (; *text; text++) __asm__ volatile("outb %0, %1" : : "a"(*text), "d"((short)0x3f8));
}

// The first argument is in eax.
__attribute__((regparm(1))) void add(unsigned amount) {
    total += amount;
}

void fault(void) {
    __asm__ volatile("nop; ud2");
}

void corrupt(void) {
    total = 0xdead;
}

void play(unsigned round) {
    spin();
    add(round);
    history[round - 1] = round;
    if (round % 10 == 0) fault();
    if (is_faulty && round == 25) corrupt();
    char line[] = "round 00 done\n";
    line[6] += round / 10;
    line[7] += round % 10;
    print(line);
}

void main(void) {
    for (unsigned round = 1; round <= ROUNDS; round++) play(round);
    spin();
}
