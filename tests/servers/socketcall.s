# A 32-bit program that opens an AF_ALG socket through socketcall, and exits with the negated result: 13 is EACCES.
.globl _start
_start:
    push $0
    push $5             # SOCK_SEQPACKET
    push $38            # AF_ALG
    mov $102, %eax      # socketcall
    mov $1, %ebx        # SYS_SOCKET
    mov %esp, %ecx
    int $0x80
    mov %eax, %ebx
    neg %ebx
    mov $1, %eax        # exit
    int $0x80
