//! The runtime of a flow, which is stored and sent as its name.

use serde::{Deserialize, Serialize, Serializer};
use std::fmt;

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(from = "String")]
pub enum Runtime {
    #[default]
    Exec,
    Troy,
    Docker,
    Compose,
    /// A runtime that only another implementation of the worker offers. Create it with `from`.
    Other(String),
}

impl Runtime {
    /// The runtimes of Longshore's own worker.
    pub const BUILT_IN: [Self; 4] = [Self::Exec, Self::Troy, Self::Docker, Self::Compose];

    pub fn name(&self) -> &str {
        match self {
            Self::Exec => "exec",
            Self::Troy => "troy",
            Self::Docker => "docker",
            Self::Compose => "compose",
            Self::Other(name) => name,
        }
    }

    pub fn join(runtimes: &[Self], separator: &str) -> String {
        Vec::from_iter(runtimes.iter().map(Self::name)).join(separator)
    }
}

impl From<&str> for Runtime {
    fn from(name: &str) -> Self {
        Self::BUILT_IN.into_iter().find(|known| known.name() == name).unwrap_or_else(|| Self::Other(name.to_owned()))
    }
}

impl From<String> for Runtime {
    fn from(name: String) -> Self {
        name.as_str().into()
    }
}

impl Serialize for Runtime {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}

impl fmt::Display for Runtime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{decode, encode};

    #[test]
    fn a_runtime_is_encoded_as_its_name() {
        for (runtime, name) in [(Runtime::Compose, "compose"), (Runtime::Other("python".into()), "python")] {
            assert_eq!(encode(&runtime), encode(&name));
            assert_eq!(decode::<Runtime>(&encode(&name)).unwrap(), runtime);
        }
    }
}
