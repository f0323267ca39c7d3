//! A vnode: one partition's own copy of every pipeline that its events reach, on its source's clock.

use super::{Context, Hub};
use crate::event::VnodeId;
use crate::operators::Drain;
use crate::pipeline::Pipeline;
use std::cell::Cell;
use std::rc::Rc;

/// Dropping it discards its pipelines. What their windows hold stays unacknowledged.
pub(crate) struct Vnode<'a> {
    /// For the outlet and the ledger of this vnode.
    pub(crate) context: Context<'a>,
    id: VnodeId,
}

/// The time that a vnode's windows see between events.
#[derive(Clone, Copy)]
pub(crate) enum Clock {
    /// Stored records are still to come, so time stands at that of the last one.
    Replay(u64),
    Live,
}

impl<'a> Vnode<'a> {
    pub(crate) fn open(mut context: Context<'a>, clock: Rc<Cell<Clock>>) -> Self {
        let id = VnodeId(context.hub.activity.next_id());
        context.hub.vnodes.borrow_mut().insert(id, clock);
        context.vnode = Some(id);
        Self { context, id }
    }

    /// Sends on its batches, and leaves its open windows to the next holder.
    pub(crate) fn drain(&self) {
        self.context.hub.drain_copies(Some(self.id), Drain::Replay);
    }
}

impl Drop for Vnode<'_> {
    fn drop(&mut self) {
        self.drain();
        let hub = self.context.hub;
        hub.collect_counts();
        hub.vnodes.borrow_mut().remove(&self.id);
        hub.pipelines.iter().for_each(|wired| drop(wired.copies.borrow_mut().remove(&self.id)));
    }
}

impl Hub {
    /// Works on a pipeline or on a vnode's copy of it, which is made on first use. None if the vnode has moved away.
    pub(super) fn with_pipeline<T>(
        &self,
        index: usize,
        vnode: Option<VnodeId>,
        work: impl FnOnce(&mut Pipeline) -> T,
    ) -> Option<T> {
        let wired = &self.pipelines[index];
        let (mut original, mut copies) = (wired.pipeline.borrow_mut(), wired.copies.borrow_mut());
        let pipeline = match vnode {
            None => &mut *original,
            Some(vnode) if !self.vnodes.borrow().contains_key(&vnode) => return None,
            Some(vnode) => copies.entry(vnode).or_insert_with(|| {
                Pipeline::build(original.name.clone(), &wired.query).expect("the same query was built at the start")
            }),
        };
        Some(work(pipeline))
    }

    /// The indexes of the pipelines that a vnode has a copy of; without a vnode, all.
    pub(super) fn pipelines_of(&self, vnode: Option<VnodeId>) -> impl Iterator<Item = usize> {
        let exists =
            move |index: &usize| vnode.is_none_or(|id| self.pipelines[*index].copies.borrow().contains_key(&id));
        (0..self.pipelines.len()).filter(exists)
    }

    /// Moves the counts of all copies to their originals, where metrics read them.
    pub(super) fn collect_counts(&self) {
        for wired in &self.pipelines {
            wired.copies.borrow_mut().values_mut().for_each(|copy| wired.pipeline.borrow_mut().take_counts(copy));
        }
    }
}
