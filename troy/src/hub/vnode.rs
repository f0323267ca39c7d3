//! A vnode is one partition's private copy of every pipeline that its events reach. It runs on its source's clock.

use super::{Context, Hub};
use crate::event::VnodeId;
use crate::operators::DrainMode;
use crate::pipeline::Pipeline;
use std::cell::Cell;
use std::rc::Rc;

/// One partition's private copies of the pipelines. Dropping it discards them, and their windows stay unacknowledged.
pub(crate) struct Vnode<'a> {
    /// The context for this vnode's outlet and ledger.
    pub(crate) context: Context<'a>,
    id: VnodeId,
}

/// The time that a vnode's windows see between events.
#[derive(Clone, Copy)]
pub(crate) enum Clock {
    /// The source is reading a backlog, so time is fixed at the last record's timestamp.
    Replay(u64),
    /// The source has caught up, so the wall clock applies.
    Live,
}

impl<'a> Vnode<'a> {
    pub(crate) fn open(mut context: Context<'a>, clock: Rc<Cell<Clock>>) -> Self {
        let id = VnodeId(context.hub.activity.next_id());
        context.hub.vnodes.borrow_mut().insert(id, clock);
        context.vnode = Some(id);
        Self { context, id }
    }

    /// Emits the vnode's partial batches, and leaves its open windows for the next holder to replay.
    pub(crate) fn drain(&self) {
        self.context.hub.drain_copies(Some(self.id), DrainMode::Replay);
    }
}

impl Drop for Vnode<'_> {
    fn drop(&mut self) {
        self.drain();
        let hub = self.context.hub;
        hub.collect_counts();
        hub.vnodes.borrow_mut().remove(&self.id);
        for wired in &hub.pipelines {
            wired.vnode_copies.borrow_mut().remove(&self.id);
        }
    }
}

impl Hub {
    /// Runs `work` on a pipeline, or on a vnode's copy of it, which is created on first use. Returns `None` if the
    /// vnode has moved to another task.
    pub(super) fn with_pipeline<T>(
        &self,
        index: usize,
        vnode: Option<VnodeId>,
        work: impl FnOnce(&mut Pipeline) -> T,
    ) -> Option<T> {
        let wired = &self.pipelines[index];
        let mut original = wired.pipeline.borrow_mut();
        let mut copies = wired.vnode_copies.borrow_mut();
        let pipeline = match vnode {
            None => &mut *original,
            Some(vnode) if !self.vnodes.borrow().contains_key(&vnode) => return None,
            Some(vnode) => copies.entry(vnode).or_insert_with(|| {
                Pipeline::build(original.name.clone(), &wired.query)
                    .expect("the same query was built successfully at startup")
            }),
        };
        Some(work(pipeline))
    }

    /// The indexes of the pipelines that a vnode has a copy of, or of all pipelines if `vnode` is `None`.
    pub(super) fn pipelines_of(&self, vnode: Option<VnodeId>) -> impl Iterator<Item = usize> {
        let exists =
            move |index: &usize| vnode.is_none_or(|id| self.pipelines[*index].vnode_copies.borrow().contains_key(&id));
        (0..self.pipelines.len()).filter(exists)
    }

    /// Moves the counters of all copies to their originals, which the metrics read.
    pub(super) fn collect_counts(&self) {
        for wired in &self.pipelines {
            for copy in wired.vnode_copies.borrow_mut().values_mut() {
                wired.pipeline.borrow_mut().take_counts(copy);
            }
        }
    }
}
