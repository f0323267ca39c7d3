//! Arguments of `longshore task`.

use super::ReadOptions;
use clap::{Args, Subcommand, ValueEnum};
use longshore_api::events::parse_since;

/// The subcommands of `longshore task`.
#[derive(Debug, Subcommand)]
pub enum Task {
    /// List tasks
    List {
        /// List only tasks of this instance
        #[arg(long)]
        instance: Option<String>,
        /// List only tasks on this node
        #[arg(long)]
        node: Option<String>,
        #[command(flatten)]
        read_options: ReadOptions,
    },
    /// Show details of a task
    Show {
        /// Name of the task (counter-2), or INSTANCE@NODE (counter@ulm-1)
        task: String,
        #[command(flatten)]
        read_options: ReadOptions,
    },
    /// Restart a running task, or start a task that has exited
    Restart {
        /// Name of the task (counter-2), or INSTANCE@NODE (counter@ulm-1)
        task: String,
        /// Restart only this service of a Compose project
        #[arg(long)]
        service: Option<String>,
        /// Stop the task even if it cannot start again, or the other tasks of its site are down
        #[arg(long, conflicts_with = "service")]
        force: bool,
    },
    /// Stop a task until `task restart`. Its partitions are reassigned to the other tasks
    Stop {
        /// Name of the task (counter-2), or INSTANCE@NODE (counter@ulm-1)
        task: String,
        /// Stop the task even if the other tasks of its site are down
        #[arg(long)]
        force: bool,
    },
    /// Print the logs of a task, or of all tasks of an instance
    Logs(Logs),
    /// Run a command as a task's user with its variables, or in its container
    ///
    /// Needs `node configure NODE --set worker.shell=true` for the task's worker. Exits with the command's exit code.
    /// With --where or --all, it runs in each task of an instance, with the output and the exit code of `exec`.
    Exec(super::shell::TaskExec),
    /// Measure the CPU and memory usage of tasks
    Top(Top),
}

/// The command-line arguments of `longshore task logs`.
#[derive(Debug, Args)]
pub struct Logs {
    /// Name of a task (counter-2 or counter@ulm-1) or an instance (counter), which need not be running
    #[arg(value_name = "TASK|INSTANCE")]
    pub name: String,
    /// Stream new output until the tasks exit, or until the time of --until
    #[arg(short, long)]
    pub follow: bool,
    #[command(flatten)]
    pub filter: LogFilter,
    /// Show only the instance's tasks on workers that match this selector
    #[arg(long = "where", value_parser = super::parse_selector, value_name = "SELECTOR")]
    pub selector: Option<String>,
    /// Prefix each line with the time and worker, even when a single task's output is piped or redirected
    #[arg(short, long)]
    pub timestamps: bool,
}

// The options that select the lines of a log.
#[derive(Debug, Args)]
pub struct LogFilter {
    /// Show only the last N lines of each task, after the other filters
    #[arg(long, value_name = "N")]
    pub tail: Option<u64>,
    /// Show only lines since this point: an age such as 10m, a date, or a time (UTC unless it has an offset)
    #[arg(long, value_name = "WHEN", value_parser = parse_since)]
    pub since: Option<String>,
    /// Show only lines up to this point, in the format of --since
    #[arg(long, value_name = "WHEN", value_parser = parse_since)]
    pub until: Option<String>,
    /// Show only lines that contain this text, which is not a pattern
    #[arg(long, value_name = "TEXT")]
    pub grep: Option<String>,
    /// Ignore case in --grep
    #[arg(short, long, requires = "grep")]
    pub ignore_case: bool,
    /// Show only the lines of this service of a Compose project
    #[arg(long, value_name = "NAME")]
    pub service: Option<String>,
    /// Show only run N. Each start of a task's process is one run, counted from 1
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub run: Option<u32>,
}

/// The command-line arguments of `longshore task top`.
#[derive(Debug, Args)]
pub struct Top {
    /// Name of a task (counter-2 or counter@ulm-1) or an instance (counter). By default, all tasks are measured
    #[arg(value_name = "TASK|INSTANCE", conflicts_with = "instance")]
    pub name: Option<String>,
    /// Measure only tasks of this instance
    #[arg(long)]
    pub instance: Option<String>,
    /// Measure only tasks on this node
    #[arg(long)]
    pub node: Option<String>,
    /// Measure only tasks on workers that match this selector
    #[arg(long = "where", value_parser = super::parse_selector, value_name = "SELECTOR")]
    pub selector: Option<String>,
    /// Sort by this column, with the highest numbers first
    #[arg(long, value_name = "COLUMN", default_value = "cpu")]
    pub sort: SortColumn,
    /// Show only the first N tasks
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: Option<u32>,
}

/// The values of `task top --sort`.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum SortColumn {
    Cpu,
    Memory,
    Restarts,
    Name,
}
