//! The `longshore` binary. Its code is in the library, which cargo compiles in parallel with the crates below it.

/// jemalloc suits this workload, in which many small allocations are made on one thread and freed on another.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    longshore::main()
}
