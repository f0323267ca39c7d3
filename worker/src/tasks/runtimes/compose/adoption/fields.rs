//! Every field in which Docker describes a container's settings. One that is not here is a difference, unless it has its
//! default. Does no IO.

use super::spelling::is_set;
use longshore_archive::compose::{entries, items};
use serde_json::Value;
use std::collections::BTreeSet;

/// The fields of `Config`, of `HostConfig`, of its mounts and of the container's networks that are compared.
const COMPARED: &str = "
    Cmd Domainname Entrypoint Env Healthcheck Hostname Image Labels MacAddress OpenStdin StopSignal StopTimeout Tty User
    Volumes WorkingDir
    Annotations Binds BlkioDeviceReadBps BlkioDeviceReadIOps BlkioDeviceWriteBps BlkioDeviceWriteIOps BlkioWeight
    BlkioWeightDevice CapAdd CapDrop CgroupParent CgroupnsMode CpuPeriod CpuQuota CpuRealtimePeriod CpuRealtimeRuntime
    CpuShares CpusetCpus DeviceCgroupRules DeviceRequests Devices Dns DnsOptions DnsSearch ExtraHosts GroupAdd Init IpcMode
    Links LogConfig MaskedPaths Memory MemoryReservation MemorySwap MemorySwappiness Mounts NanoCpus NetworkMode
    OomKillDisable OomScoreAdj PidMode PidsLimit PortBindings Privileged ReadonlyRootfs RestartPolicy Runtime SecurityOpt
    ShmSize StorageOpt Sysctls Tmpfs UTSMode Ulimits Umask UsernsMode VolumesFrom
    BindOptions ImageOptions ReadOnly Source Target TmpfsOptions Type VolumeOptions
    Aliases DriverOpts GwPriority IPAMConfig";

/// The fields that are not compared, each group with its reason.
const HARMLESS: [(&str, &str); 6] = [
    ("it concerns only a client that attaches", "AttachStderr AttachStdin AttachStdout ConsoleSize StdinOnce"),
    ("it only describes", "ExposedPorts"),
    ("it concerns only a build", "OnBuild Shell"),
    (
        "it has no effect on Linux",
        "ArgsEscaped Consistency CpuCount CpuPercent IOMaximumBandwidth IOMaximumIOps Isolation",
    ),
    ("Compose sets it only together with `MaskedPaths`", "ReadonlyPaths"),
    (
        "the engine assigns it",
        "DNSNames EndpointID Gateway GlobalIPv6Address GlobalIPv6PrefixLen IPAddress IPPrefixLen IPv6Gateway NetworkID",
    ),
];

/// Names the other fields that a container sets. `bare` describes a container that sets nothing.
pub(super) fn find_unknown<'a>(container: &'a Value, bare: &Value) -> BTreeSet<&'a str> {
    let harmless = HARMLESS.iter().flat_map(|(_, names)| names.split_whitespace());
    let known = BTreeSet::from_iter(COMPARED.split_whitespace().chain(harmless));
    let parts = ["Config", "HostConfig"].map(|part| (&container[part], &bare[part]));
    let endpoints = entries(&container["NetworkSettings"]["Networks"]).map(|(_, endpoint)| endpoint);
    let others = endpoints.chain(items(&container["HostConfig"]["Mounts"])).map(|it| (it, &Value::Null));
    let fields = parts.into_iter().chain(others).flat_map(|(part, defaults)| {
        entries(part).filter(move |(name, value)| is_set(value) && defaults[name] != **value)
    });
    fields.map(|(name, _)| name.as_str()).filter(|name| !known.contains(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_field_of_a_newer_engine_is_a_difference_unless_it_has_its_default() {
        let container = json!({
            "Config": {"AttachStdout": true, "Colour": "red"},
            "HostConfig": {"PublishAllPorts": true, "AutoRemove": false, "Mode": "auto", "Mounts": [{"IdMap": [1]}]},
            "NetworkSettings": {"Networks": {"lan": {"IPAddress": "10.0.0.2", "Speed": 1}}},
        });
        let unknown = find_unknown(&container, &json!({"HostConfig": {"Mode": "auto"}}));
        assert_eq!(Vec::from_iter(unknown), ["Colour", "IdMap", "PublishAllPorts", "Speed"]);
    }
}
