/* The firmware of Arm's virt board. It runs at EL1, and enters the level of the instructions with eret. */

	.set UART, 0x09000000
	.set WINDOW, 61			/* The entry of the top table through which this code sees the first 2 GiB. */
	.set STATE, 0x40200000		/* The registers: x0 to x30, and then the following. */
	.set STACK, 0xf8
	.set PC, 0x100
	.set NZCV, 0x108
	.set LEVEL, 0x110
	.set ESR, 0x118
	.set FAR, 0x120
	.set FPSR, 0x128
	.set FPCR, 0x130
	.set TPIDR, 0x138
	.set SVE_BYTES, 0x140		/* The length of a vector, or 0 without SVE. */
	.set NEXT_PAGE, 0x148
	.set FFR, 0x200			/* The predicates follow. */
	.set VECTORS, 0x500
	.set TABLE, STATE + 0x10000	/* The top page table, its second level, and a top table for starting. */
	.set ITEMS, 0x1000

	.arch armv8.2-a+sve
	.macro each_vector operation
	.irp n, 0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16,17,18,19,20,21,22,23,24,25,26,27,28,29,30,31
	\operation \n
	.endr
	.endm
	.macro load_q n; ldr q\n, [sp, VECTORS + 16 * \n]; .endm
	.macro save_q n; str q\n, [sp, VECTORS + 16 * \n]; .endm
	.macro load_z n; ldr z\n, [x0, \n, mul vl]; .if \n < 16; ldr p\n, [x1, \n + 1, mul vl]; .endif; .endm
	.macro save_z n; str z\n, [x0, \n, mul vl]; .if \n < 16; str p\n, [x1, \n + 1, mul vl]; .endif; .endm

start:	ldr x0, =TABLE
	add x1, x0, 0x1000
	add x2, x0, 0x2000
	add x3, x1, 3
	str x3, [x0, WINDOW * 8]
	str x3, [x2, WINDOW * 8]
	str x3, [x2]
	ldr x3, =0x701
	ldr x4, =0x40000701
	stp x3, x4, [x1]
	msr ttbr0_el1, x2
	msr ttbr1_el1, x0
	mov x3, 0xff
	msr mair_el1, x3
	ldr x3, =0x60b5103510		/* Pages of 4 KiB, addresses of 48 bits, and an ignored top byte. */
	msr tcr_el1, x3
	ldr x3, =0x330000		/* Allow floating point and SVE. */
	msr cpacr_el1, x3
	ldr x3, =0x34d5d805		/* Turn on the MMU, and allow cache operations at EL0. */
	isb
	msr sctlr_el1, x3
	isb
	ldr x20, =WINDOW << 39		/* From here on, x20 is the address of the window. */
	adr x3, high
	add x3, x3, x20
	br x3
high:	msr ttbr0_el1, x0
	tlbi vmalle1
	adr x3, vectors
	msr vbar_el1, x3
	isb
	ldr x3, =STATE
	add x3, x3, x20
	mov sp, x3
	add x0, x0, 0x3000
	str x0, [sp, NEXT_PAGE]

	add x21, x20, ITEMS		/* Load the items. */
1:	mov x22, 0
	ldr w23, [x21, 8]
2:	bl locate
	add x1, x21, x22
	ldrb w1, [x1, 40]
	strb w1, [x0]
	add x22, x22, 1
	cmp x22, x23
	b.ne 2b
	bl next
	cbnz w0, 1b

	ldr x0, [sp, SVE_BYTES]
	cbnz x0, 1f
	each_vector load_q
	b 2f
1:	lsr x0, x0, 4
	sub x0, x0, 1
	msr zcr_el1, x0
	isb
	add x0, sp, VECTORS
	add x1, sp, FFR
	ldr p0, [x1]
	wrffr p0.b
	each_vector load_z
2:	ldp x0, x1, [sp, FPSR]
	msr fpsr, x0
	msr fpcr, x1
	ldr x0, [sp, TPIDR]
	msr tpidr_el0, x0
	ldp x0, x1, [sp, STACK]
	msr sp_el0, x0
	msr elr_el1, x1
	ldp x0, x1, [sp, NZCV]
	orr x0, x0, x1, lsl 2
	orr x0, x0, 0x3c0
	msr spsr_el1, x0
	.irp n, 0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16,17,18,19,20,21,22,23,24,25,26,27,28,29,30
	ldr x\n, [sp, 8 * \n]
	.endr
	eret

trap:	.irp n, 0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16,17,18,19,20,21,22,23,24,25,26,27,28,29,30
	str x\n, [sp, 8 * \n]
	.endr
	mrs x0, sp_el0
	mrs x1, elr_el1
	stp x0, x1, [sp, STACK]
	mrs x0, spsr_el1
	and x0, x0, 0xf0000000
	str x0, [sp, NZCV]
	mrs x0, esr_el1
	mrs x1, far_el1
	stp x0, x1, [sp, ESR]
	mrs x0, fpsr
	mrs x1, fpcr
	stp x0, x1, [sp, FPSR]
	ldr x0, [sp, SVE_BYTES]
	cbnz x0, 1f
	each_vector save_q
	b 2f
1:	add x0, sp, VECTORS
	add x1, sp, FFR
	each_vector save_z
	rdffr p0.b
	str p0, [x1]

2:	ldr x20, =WINDOW << 39		/* Print the items. */
	ldr x24, =UART + (WINDOW << 39)
	add x21, x20, ITEMS
1:	ldr w0, [x21, 12]
	tst w0, PRINTED
	b.eq 4f
	add x22, x21, 16
	ldrb w1, [x22]
2:	bl print
	ldrb w1, [x22, 1]!
	cbnz w1, 2b
	mov w1, '='
	bl print
	ldr w22, [x21, 8]
3:	sub x22, x22, 1
	bl locate
	ldrb w1, [x0]
	lsr w1, w1, 4
	bl digit
	ldrb w1, [x0]
	bl digit
	cbnz x22, 3b
	mov w1, '\n'
	bl print
4:	bl next
	cbnz w0, 1b
off:	ldr x0, =0x84000008		/* Power off, which ends QEMU. */
	hvc 0

/* Prints the low four bits of w1, or its low byte. */
digit:	and w1, w1, 15
	add w1, w1, '0'
	cmp w1, '9'
	b.ls print
	add w1, w1, 'a' - '9' - 1
print:	str w1, [x24]
	ret

/* Moves x21 to the next item. Returns its size in w0, which is 0 after the last. */
next:	ldr w0, [x21, 8]
	add x21, x21, x0
	add x21, x21, 47
	and x21, x21, ~7
	ldr w0, [x21, 8]
	ret

/* Returns in x0 the place of byte x22 of the item x21. Maps a new page if it needs one. */
locate:	ldr x1, [x21]
	add x1, x1, x22
	add x0, sp, x1
	ldr w2, [x21, 12]
	tst w2, MEMORY
	b.eq 4f
	ldr x0, =TABLE
	mov x2, 39
1:	lsr x3, x1, x2
	and x3, x3, 511
	add x3, x0, x3, lsl 3
	ldr x0, [x3, x20]
	cbnz x0, 3f
	ldr x0, [sp, NEXT_PAGE]
	add x4, x0, 4096
	str x4, [sp, NEXT_PAGE]
	add x0, x0, 3
	cmp x2, 12
	b.ne 5f
	add x4, x4, x20
	mov x5, -1
2:	str x5, [x4, -8]!
	tst x4, 4095
	b.ne 2b
	add x0, x0, 0x740
5:	str x0, [x3, x20]
3:	and x0, x0, ~4095
	sub x2, x2, 9
	cmp x2, 3
	b.ne 1b
	ldr w4, [x21, 12]		/* EL1 cannot run the code in a page that EL0 may write. */
	tst w4, PRINTED
	ldr x4, [sp, LEVEL]
	ccmp x4, 1, 0, eq
	b.ne 6f
	add x4, x0, 0x703
	str x4, [x3, x20]
6:	and x1, x1, 4095
	add x0, x0, x1
	add x0, x0, x20
4:	ret
	.ltorg

	.org 0x800
vectors:
	b trap
	.org vectors + 0x200		/* This code has failed. */
	b off
	.org vectors + 0x400
	b trap
