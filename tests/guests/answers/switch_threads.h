// Switches between two RISC-V threads at each trap.

__asm__(
    ".macro all op; .set n, 1; .irp r, ra,t0,t1,t2,t3,t4,t5,t6,a0,a1,a2,a3,a4,a5,a6,a7,s0,s1,s2,s3,s4,s5,s6,s7,s8,s9,s10,s11\n"
    "    \\op \\r, n; .set n, n+1; .endr; .endm\n"
    ".pushsection .text.switch,\"ax\"; .balign 4\n"
    "switch_threads: addi sp, sp, -256; all save; csrr t0, mepc; csrr t1, mcause; bltz t1, 1f; addi t0, t0, 4\n"
    "1:  save t0, 0; call on_tick; csrrw sp, mscratch, sp; load t0, 0; csrw mepc, t0; all load; addi sp, sp, 256; mret\n"
    ".popsection");

static void start_threads(void (*second_thread)(void)) {
    extern char switch_threads[];
    void (**frame)(void) = (void *)0x80300000;
    *frame = second_thread;
    __asm__ volatile("csrw mscratch, %0; csrw mtvec, %1" : : "r"(frame), "r"(switch_threads) : "memory");
    start_timer();
}
