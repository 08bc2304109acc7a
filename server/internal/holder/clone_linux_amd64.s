#include "textflag.h"

#define SYS_clone 56
#define SYS_exit 60

// NEXT points to the next call of the child.
#define NEXT R12

// func clone(flags uintptr, first *call) int
TEXT ·clone(SB), NOSPLIT, $0-24
	MOVQ flags+0(FP), DI
	MOVQ first+8(FP), NEXT // the child inherits the registers
	MOVQ $0, SI            // it gets no stack of its own
	MOVQ $SYS_clone, AX
	SYSCALL
	CMPQ AX, $0
	JEQ  child
	MOVQ AX, ret+16(FP)
	RET

	// Make the call at NEXT, and continue with the next one unless it has failed.
child:
	MOVQ 0(NEXT), AX
	MOVQ 8(NEXT), DI
	MOVQ 16(NEXT), SI
	MOVQ 24(NEXT), DX
	SYSCALL
	ADDQ $32, NEXT
	CMPQ AX, $0
	JGE  child

	// Exit with the errno. The child must never return to Go.
exit:
	NEGQ AX
	MOVQ AX, DI
	MOVQ $SYS_exit, AX
	SYSCALL
	JMP  exit
