//! The tables of apps, instances and tasks. Each answers what can be read from its own records, and knows no other.

mod apps;
mod instances;
mod tasks;

pub use apps::Apps;
pub use instances::Instances;
pub use tasks::Tasks;
