//! The pause program: PID 1 of a pod sandbox. It holds the pod's namespaces open, reaps orphaned processes, and exits with 0 on SIGINT or
//! SIGTERM. `build.rs` compiles this file as a program of its own.
//!
//! It blocks its three signals and waits for them, so it needs no signal handler. The kernel queues a blocked signal even for PID 1, which
//! otherwise ignores signals that have no handler.

#![no_std]
#![no_main]

const SIGINT: isize = 2;
const SIGTERM: isize = 15;
const SIGCHLD: isize = 17;
/// The kernel's `sigset_t`, in which bit n - 1 stands for signal n.
static SIGNALS: u64 = 1 << (SIGINT - 1) | 1 << (SIGTERM - 1) | 1 << (SIGCHLD - 1);

const SIG_BLOCK: usize = 0;
const ANY_CHILD: usize = -1_isize as usize;
const WNOHANG: usize = 1;
const NULL: usize = 0;

extern "C" fn main() -> ! {
    let (signals, size) = ((&raw const SIGNALS).expose_provenance(), size_of_val(&SIGNALS));
    // SAFETY: the only pointer that is not null is `signals`, which the kernel only reads.
    unsafe {
        arch::syscall(arch::RT_SIGPROCMASK, [SIG_BLOCK, signals, NULL, size]);
        loop {
            match arch::syscall(arch::RT_SIGTIMEDWAIT, [signals, NULL, NULL, size]) {
                SIGINT | SIGTERM => exit(0),
                // One SIGCHLD can stand for several children.
                SIGCHLD => while arch::syscall(arch::WAIT4, [ANY_CHILD, NULL, WNOHANG, NULL]) > 0 {},
                // EINTR, after the process was stopped or frozen.
                _ => {}
            }
        }
    }
}

fn exit(code: usize) -> ! {
    loop {
        // SAFETY: the call takes no pointer.
        unsafe { arch::syscall(arch::EXIT, [code, 0, 0, 0]) };
    }
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    exit(1)
}

#[cfg(target_arch = "x86_64")]
mod arch {
    pub const RT_SIGPROCMASK: usize = 14;
    pub const EXIT: usize = 60;
    pub const WAIT4: usize = 61;
    pub const RT_SIGTIMEDWAIT: usize = 128;

    /// The entry point. The kernel pushes no return address, so the call gives `main` the stack alignment that the ABI requires.
    #[unsafe(naked)]
    #[unsafe(no_mangle)]
    extern "C" fn _start() -> ! {
        core::arch::naked_asm!("call {}", sym super::main)
    }

    /// Returns the call's result, or a negative error number. Pointers among `arguments` must be valid for the call.
    pub unsafe fn syscall(number: usize, arguments: [usize; 4]) -> isize {
        let result;
        // SAFETY: this is the kernel's calling convention, which also clobbers rcx and r11.
        unsafe {
            core::arch::asm!(
                "syscall",
                inlateout("rax") number => result,
                in("rdi") arguments[0],
                in("rsi") arguments[1],
                in("rdx") arguments[2],
                in("r10") arguments[3],
                lateout("rcx") _,
                lateout("r11") _,
                options(nostack),
            );
        }
        result
    }
}

#[cfg(target_arch = "aarch64")]
mod arch {
    pub const EXIT: usize = 93;
    pub const RT_SIGPROCMASK: usize = 135;
    pub const RT_SIGTIMEDWAIT: usize = 137;
    pub const WAIT4: usize = 260;

    /// The entry point. The kernel's initial stack is already aligned as the ABI requires.
    #[unsafe(no_mangle)]
    extern "C" fn _start() -> ! {
        super::main()
    }

    /// Returns the call's result, or a negative error number. Pointers among `arguments` must be valid for the call.
    pub unsafe fn syscall(number: usize, arguments: [usize; 4]) -> isize {
        let result;
        // SAFETY: this is the kernel's calling convention, which preserves all registers but x0.
        unsafe {
            core::arch::asm!(
                "svc 0",
                in("x8") number,
                inlateout("x0") arguments[0] => result,
                in("x1") arguments[1],
                in("x2") arguments[2],
                in("x3") arguments[3],
                options(nostack),
            );
        }
        result
    }
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
compile_error!("the pause program supports only x86_64 and aarch64");
