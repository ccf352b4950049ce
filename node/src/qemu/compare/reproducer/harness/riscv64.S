/* The firmware of RISC-V's virt board. It runs in machine mode, and enters the mode of the instructions with mret. */

	.set UART, 0x10000000
	.set BASE, 0x80000000
	.set ITEMS, BASE + 0x1000
	.set STATE, BASE + 0x100000	/* The registers: pc, x1 to x31, and then the following. */
	.set MODE, 0x100
	.set MCAUSE, 0x108
	.set MTVAL, 0x110
	.set FFLAGS, 0x118
	.set FRM, 0x120
	.set VL, 0x128
	.set VTYPE, 0x130
	.set VSTART, 0x138
	.set VXRM, 0x140
	.set VXSAT, 0x148
	.set NEXT_PAGE, 0x150
	.set FLOAT_BYTES, 0x158
	.set HAS_FFLAGS, 0x160
	.set HAS_VECTORS, 0x168
	.set FLOATS, 0x200
	.set VECTORS, 0x400
	.set TABLE, BASE + 0x200000

	.option norelax
	.option arch, rv64imafdv_zicsr
	.macro unless_vectors label; ld t0, HAS_VECTORS(sp); beqz t0, \label; .endm
	.macro load_csr name, place; ld t0, \place(sp); csrw \name, t0; .endm
	.macro save_csr name, place; csrr t0, \name; sd t0, \place(sp); .endm
	.macro each_float operation
	.irp n, 0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16,17,18,19,20,21,22,23,24,25,26,27,28,29,30,31
	\operation f\n, FLOATS + 8 * \n(sp)
	.endr
	.endm
	.macro floats single, double, control
	ld t0, FLOAT_BYTES(sp)
	beqz t0, 8f
	addi t0, t0, -4
	beqz t0, 7f
	each_float \double
	j 8f
7:	each_float \single
8:	ld t0, HAS_FFLAGS(sp)
	beqz t0, 9f
	\control fflags, FFLAGS
	\control frm, FRM
9:
	.endm
	.macro each_vector operation
	addi t0, sp, VECTORS
	csrr t1, vlenb
	slli t1, t1, 3
	.irp n, 0, 8, 16, 24
	\operation v\n, (t0)
	add t0, t0, t1
	.endr
	.endm

start:	auipc t0, 0			/* Allow all accesses. A CPU without PMP traps to the same place. */
	addi t0, t0, 24
	csrw mtvec, t0
	li t0, -1
	csrw pmpaddr0, t0
	csrwi pmpcfg0, 0x1f
	li t0, BASE + 0x800
	csrw mtvec, t0
	li sp, STATE
	li t0, TABLE + 4096
	sd t0, NEXT_PAGE(sp)
	.irp paging, 8, 9, 10		/* The CPU keeps the last of Sv39, Sv48 and Sv57 that it has. */
	li t0, (\paging << 60) + (TABLE >> 12)
	csrw satp, t0
	.endr

	li s0, ITEMS			/* Load the items. */
1:	li s1, 0
2:	jal locate
	add t0, s0, s1
	lb t0, 40(t0)
	sb t0, (a0)
	addi s1, s1, 1
	lw t0, 8(s0)
	bne s1, t0, 2b
	jal next
	bnez a0, 1b

	ld t0, MODE(sp)
	slli t0, t0, 11
	li t1, 0x2200			/* Turn on floating point and vectors. */
	or t0, t0, t1
	csrw mstatus, t0
	floats flw, fld, load_csr
	unless_vectors 1f
	each_vector vl8re8.v
	ld t0, VL(sp)
	ld t1, VTYPE(sp)
	vsetvl zero, t0, t1
	load_csr vstart, VSTART
	load_csr vxrm, VXRM
	load_csr vxsat, VXSAT
1:	load_csr mepc, 0
	csrw mscratch, sp
	sfence.vma
	.irp n, 1,3,4,5,6,7,8,9,10,11,12,13,14,15,16,17,18,19,20,21,22,23,24,25,26,27,28,29,30,31,2
	ld x\n, 8 * \n(sp)
	.endr
	mret

/* Prints the low four bits of a1, or its low byte. */
digit:	andi a1, a1, 15
	addi a1, a1, '0'
	li t0, '9'
	bleu a1, t0, print
	addi a1, a1, 'a' - '9' - 1
print:	li t0, UART
	lb t1, 5(t0)
	andi t1, t1, 0x20
	beqz t1, print
	sb a1, (t0)
	ret

/* Moves s0 to the next item. Returns its size in a0, which is 0 after the last. */
next:	lw a0, 8(s0)
	add s0, s0, a0
	addi s0, s0, 47
	andi s0, s0, ~7
	lw a0, 8(s0)
	ret

/* Returns in a0 the place of byte s1 of the item s0. Maps a new page if it needs one. */
locate:	ld a1, (s0)
	add a1, a1, s1
	add a0, sp, a1
	lw t0, 12(s0)
	andi t0, t0, MEMORY
	beqz t0, 4f
	li a0, TABLE
	csrr t0, satp
	srli t0, t0, 60
	slli a2, t0, 3
	add a2, a2, t0
	addi a2, a2, 30 - 9 * 8		/* The position of the top table's index. */
	li a3, 12
1:	srl t1, a1, a2
	andi t1, t1, 511
	slli t1, t1, 3
	add t1, t1, a0
	ld a0, (t1)
	bnez a0, 3f
	ld t2, NEXT_PAGE(sp)
	li t3, 4096
	add t3, t3, t2
	sd t3, NEXT_PAGE(sp)
	srli a0, t2, 2
	ori a0, a0, 1
	bne a2, a3, 5f
	li t0, -1
2:	sd t0, (t2)
	addi t2, t2, 8
	bne t2, t3, 2b
	ori a0, a0, 0xce
	ld t0, MODE(sp)
	bnez t0, 5f
	ori a0, a0, 0x10		/* User mode may use the page. */
5:	sd a0, (t1)
3:	srli a0, a0, 10
	slli a0, a0, 12
	addi a2, a2, -9
	bge a2, a3, 1b
	slli a1, a1, 52
	srli a1, a1, 52
	add a0, a0, a1
4:	ret

	.org 0x800
trap:	csrrw sp, mscratch, sp
	.irp n, 1,3,4,5,6,7,8,9,10,11,12,13,14,15,16,17,18,19,20,21,22,23,24,25,26,27,28,29,30,31
	sd x\n, 8 * \n(sp)
	.endr
	li t0, BASE + 0xf00
	csrw mtvec, t0
	csrr t0, mstatus		/* Stop if this code has failed. */
	srli t0, t0, 12
	andi t0, t0, 1
	bnez t0, off
	save_csr mscratch, 16
	save_csr mepc, 0
	save_csr mcause, MCAUSE
	save_csr mtval, MTVAL
	floats fsw, fsd, save_csr
	unless_vectors 1f
	save_csr vl, VL
	save_csr vtype, VTYPE
	save_csr vstart, VSTART
	save_csr vxrm, VXRM
	save_csr vxsat, VXSAT
	csrw vstart, zero
	each_vector vs8r.v

1:	li s0, ITEMS			/* Print the items. */
1:	lw t0, 12(s0)
	andi t0, t0, PRINTED
	beqz t0, 4f
	addi s1, s0, 16
	lb a1, (s1)
2:	jal print
	addi s1, s1, 1
	lb a1, (s1)
	bnez a1, 2b
	li a1, '='
	jal print
	lw s1, 8(s0)
3:	addi s1, s1, -1
	jal locate
	lbu a1, (a0)
	srli a1, a1, 4
	jal digit
	lbu a1, (a0)
	jal digit
	bnez s1, 3b
	li a1, '\n'
	jal print
4:	jal next
	bnez a0, 1b
	j off

	.org 0xf00
off:	li t0, 0x100000			/* Power off, which ends QEMU. */
	li t1, 0x5555
	sw t1, (t0)
1:	j 1b
