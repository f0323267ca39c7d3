//! `longshore recover`: makes one stopped control node the only member of the cluster.

use super::snapshot::{counted, counts, next_steps};
use crate::args::snapshot::Recover;
use crate::error::{Exit, Failed};
use crate::output::{self, Format};
use longshore_storage::Remains;
use serde_json::{Value, json};

pub(crate) async fn recover(args: &Recover, format: Format) -> anyhow::Result<()> {
    if !args.accept_lost_writes {
        let copy = longshore_migrate::control_copy(&args.data)?;
        let remains = longshore_storage::inspect(copy.as_ref().map_or(&args.data, |copy| copy.path()))?;
        if format == Format::Json {
            output::json(&describe(&remains))?
        } else {
            print(&remains)?
        }
        let why = "nothing was changed. Use this only if a majority of the voters is lost for good:\n\
                   1. Run it on every control node that is left, and choose the one with the highest last term; if terms are \
                   equal, the one with the highest last index.\n\
                   2. There, run it again with --accept-lost-writes. Writes that only the lost nodes had stored are lost.";
        return Err(Failed::new(Exit::Conflict, why).into());
    }
    longshore_migrate::control_folder(&args.data)?;
    let (remains, founded) = longshore_storage::recover(&args.data).await?;
    if format == Format::Json {
        let mut described = describe(&remains);
        described["founded"] = json!({"node": founded.node, "index": founded.index, "kept": founded.kept});
        described["review"] = json!(founded.review);
        return output::json(&described);
    }
    print(&remains)?;
    next_steps(&founded, &args.data, &remains.cluster)
}

fn print(remains: &Remains) -> anyhow::Result<()> {
    let known = match remains.committed {
        Some(committed) if committed < remains.last_index => {
            format!("up to {committed}; the last {} may be committed too, and are kept", remains.last_index - committed)
        }
        Some(_) => "everything".to_owned(),
        None => "unknown; everything is kept".to_owned(),
    };
    let voter = |(id, name): &(longshore_wire::NodeId, Option<String>)| match name {
        Some(name) => format!("{name} ({id})"),
        None => id.to_string(),
    };
    let rows = [
        ("cluster", format!("{} ({})", remains.cluster, remains.cluster_id)),
        ("node", remains.node.to_string()),
        ("last entry", format!("term {}, index {}", remains.last_term, remains.last_index)),
        ("committed", known),
        ("voters", remains.voters.iter().map(voter).collect::<Vec<_>>().join(", ")),
        ("contains", format!("{}; KV revision {}", counted(&remains.counts), remains.kv_revision)),
    ];
    rows.iter().try_for_each(|(name, text)| output::line(&format!("{name:<10} {}", output::plain(text))))
}

fn describe(remains: &Remains) -> Value {
    let voters = remains.voters.iter().map(|(id, name)| json!({"id": id, "name": name}));
    json!({
        "cluster": remains.cluster,
        "cluster_id": remains.cluster_id,
        "node": remains.node,
        "last_term": remains.last_term,
        "last_index": remains.last_index,
        "committed": remains.committed,
        "voters": voters.collect::<Vec<_>>(),
        "kv_revision": remains.kv_revision,
        "counts": counts(&remains.counts),
    })
}
