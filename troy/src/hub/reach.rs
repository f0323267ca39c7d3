//! Which pipelines and sinks the events of a source can reach.

use super::{Context, Link};

#[derive(Default)]
pub(crate) struct Reach {
    /// Upstream first, except within a cycle.
    pub(super) pipelines: Vec<usize>,
    sinks: Vec<usize>,
}

impl Context<'_> {
    /// Follows the connector's links, also through the connectors that reply.
    pub(super) fn reach(self) -> Reach {
        let (mut reach, mut seen) = (Reach::default(), Vec::new());
        self.visit(&self.connector().out.links, &mut seen, &mut reach);
        self.visit(&self.connector().err.links, &mut seen, &mut reach);
        reach.pipelines.reverse();
        reach
    }

    /// Whether the source's events can reach a sink that takes part in checkpoints.
    pub(crate) fn reaches_topic(self) -> bool {
        self.reach().sinks.iter().any(|sink| self.hub.connectors[*sink].is_topic)
    }

    /// Whether the source's events can meet those of another source in a window, a script or an operator.
    pub(crate) fn shares_state(self) -> bool {
        let mut own = self.reach().pipelines;
        own.retain(|index| !self.hub.pipelines[*index].pipeline.borrow().is_stateless());
        let mut others = (0..self.hub.connectors.len()).map(|index| Context::new(self.hub, index));
        others.any(|other| {
            let is_source = other.index != self.index && other.has_output() && !other.connector().emits_replies;
            is_source && other.reach().pipelines.iter().any(|index| own.contains(index))
        })
    }

    fn visit(self, links: &[Link], seen: &mut Vec<usize>, reach: &mut Reach) {
        for link in links {
            match *link {
                Link::Pipeline { index, .. } if !seen.contains(&index) => {
                    seen.push(index);
                    self.hub.pipelines[index].links.iter().for_each(|links| self.visit(links, seen, reach));
                    reach.pipelines.push(index);
                }
                Link::Sink { index, .. } if !reach.sinks.contains(&index) => {
                    reach.sinks.push(index);
                    let sink = &self.hub.connectors[index];
                    if sink.emits_replies {
                        self.visit(&sink.out.links, seen, reach);
                        self.visit(&sink.err.links, seen, reach);
                    }
                }
                Link::Pipeline { .. } | Link::Sink { .. } => {}
            }
        }
    }
}
