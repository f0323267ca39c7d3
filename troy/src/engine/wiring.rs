//! Executes the `create` and `connect` statements of a flow.

use super::Engine;
use crate::connectors::{self, ConnectorSettings};
use crate::event::Port;
use crate::hub::{Link, Queue, WiredConnector, WiredPipeline};
use crate::log::reject_unused_setting;
use crate::pipeline::{Pipeline, PortCounter};
use crate::prelude::*;
use crate::troy::{Flow, ast_helper, error_at, format_error, from_value};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashMap};
use tremor_script::Result;
use tremor_script::ast::{
    ConnectStmt, ConnectorDefinition, CreateStmt, CreateTargetDefinition, DeployEndpoint, PipelineDefinition,
};
use tremor_script::errors::Error;

/// The hub indexes of one flow's connectors and pipelines, by name.
#[derive(Default)]
struct NameIndex<'a> {
    connectors: HashMap<&'a str, usize>,
    pipelines: HashMap<&'a str, usize>,
}

impl Engine {
    pub(crate) fn build(flows: &[Flow]) -> anyhow::Result<Self> {
        let mut engine = Self::default();
        flows.iter().try_for_each(|flow| engine.add_flow(flow)).map_err(format_error)?;
        Ok(engine)
    }

    fn add_flow(&mut self, flow: &Flow) -> Result<()> {
        let mut names = NameIndex::default();
        // As in Tremor, if two have the same name, the later one is connected.
        for create in &flow.creates {
            match &create.defn {
                CreateTargetDefinition::Connector(definition) => {
                    names.connectors.insert(&create.instance_alias, self.hub.connectors.len());
                    self.add_connector(flow, create, definition)?;
                }
                CreateTargetDefinition::Pipeline(definition) => {
                    names.pipelines.insert(&create.instance_alias, self.hub.pipelines.len());
                    self.add_pipeline(flow, create, definition)?;
                }
            }
        }
        flow.connections.iter().try_for_each(|connect| self.connect(connect, &names))
    }

    fn add_connector(
        &mut self,
        flow: &Flow,
        create: &CreateStmt<'static>,
        definition: &ConnectorDefinition<'static>,
    ) -> Result<()> {
        let connector_error =
            |error: anyhow::Error| error_at(definition, format!("connector `{}`: {error:#}", create.instance_alias));
        let prepare = connectors::find_kind(&definition.builtin_kind).map_err(connector_error)?;
        let settings = evaluate_settings(create, definition)?;
        let settings: ConnectorSettings = from_value(&settings).map_err(|error| connector_error(error.into()))?;
        let connector = prepare(&settings).map_err(connector_error)?;
        self.hub.connectors.push(WiredConnector {
            flow: flow.name.clone(),
            alias: create.instance_alias.clone(),
            emits_replies: connector.emits_replies,
            is_topic: connector.is_topic,
            queues: connector.inputs.iter().map(|_| Queue::default()).collect(),
            reconnect: settings.reconnect,
            metrics_interval_s: settings.metrics_interval_s,
            ..WiredConnector::default()
        });
        self.connectors.push(connector);
        Ok(())
    }

    fn add_pipeline(
        &mut self,
        flow: &Flow,
        create: &CreateStmt<'static>,
        definition: &PipelineDefinition<'static>,
    ) -> Result<()> {
        let query = definition.to_query(&create.with, &mut ast_helper())?;
        let pipeline = Pipeline::build(format!("{}::{}", flow.name, create.instance_alias), &query)?;
        for (name, _) in
            query.config.iter().filter(|(name, value)| *name != "metrics_interval_s" || value.as_u64().is_none())
        {
            reject_unused_setting(format!("this `#!config {name}`")).map_err(|error| error_at(definition, error))?;
        }
        self.hub.pipelines.push(WiredPipeline {
            links: vec![Vec::new(); pipeline.outputs.len()],
            pipeline: pipeline.into(),
            metrics_interval_s: query.config.get("metrics_interval_s").and_then(Value::as_u64),
            results: Cell::default(),
            vnode_copies: RefCell::default(),
            query,
        });
        Ok(())
    }

    fn connect(&mut self, connect: &ConnectStmt, names: &NameIndex) -> Result<()> {
        let link = match connect {
            ConnectStmt::PipelineToConnector { to, .. } => {
                let index = find_endpoint(&names.connectors, "connector", to)?;
                if let Some(obstacle) = &self.connectors[index].input_obstacle {
                    return Err(error_at(to, obstacle));
                }
                let inputs = self.connectors[index].inputs;
                let queue = inputs.iter().position(|ports| ports.iter().any(|port| port == to.port()));
                Link::Sink { index, queue: queue.ok_or_else(|| unknown_port_error(to, "input", inputs.concat()))? }
            }
            ConnectStmt::ConnectorToPipeline { to, .. } | ConnectStmt::PipelineToPipeline { to, .. } => {
                let index = find_endpoint(&names.pipelines, "pipeline", to)?;
                Link::Pipeline {
                    index,
                    input: find_port(&self.hub.pipelines[index].pipeline.get_mut().inputs, "input", to)?,
                }
            }
        };
        match connect {
            ConnectStmt::ConnectorToPipeline { from, .. } => {
                let connector = &mut self.hub.connectors[find_endpoint(&names.connectors, "connector", from)?];
                match from.port() {
                    Port::Out => connector.out.links.push(link),
                    Port::Err => connector.err.links.push(link),
                    _ => return Err(unknown_port_error(from, "output", ["out", "err"])),
                }
            }
            ConnectStmt::PipelineToConnector { from, .. } | ConnectStmt::PipelineToPipeline { from, .. } => {
                let index = find_endpoint(&names.pipelines, "pipeline", from)?;
                if self.leads_to(link, index) {
                    return Err(error_at(
                        connect,
                        "this `connect` creates a cycle of pipelines; a cycle must pass through a connector",
                    ));
                }
                let wired = &mut self.hub.pipelines[index];
                wired.links[find_port(&wired.pipeline.get_mut().outputs, "output", from)?].push(link);
            }
        }
        Ok(())
    }

    /// Whether events sent over `link` reach the pipeline with this index without passing through a connector.
    fn leads_to(&self, link: Link, pipeline: usize) -> bool {
        let Link::Pipeline { index, .. } = link else { return false };
        index == pipeline || self.hub.pipelines[index].links.iter().flatten().any(|next| self.leads_to(*next, pipeline))
    }
}

/// The topics that these statements reference. Connectors whose settings cannot be evaluated are skipped.
pub(crate) fn referenced_topics(creates: &[CreateStmt<'static>]) -> BTreeSet<String> {
    let topics = creates.iter().filter_map(|create| match &create.defn {
        CreateTargetDefinition::Connector(definition) if definition.builtin_kind == "cluster_topic" => {
            connectors::configured_topic(&from_value(&evaluate_settings(create, definition).ok()?).ok()?).ok()
        }
        _ => None,
    });
    topics.collect()
}

fn evaluate_settings(
    create: &CreateStmt<'static>,
    definition: &ConnectorDefinition<'static>,
) -> Result<Value<'static>> {
    let mut params = definition.params.clone();
    params.ingest_creational_with(&create.with)?;
    Ok(params.generate_config(&mut ast_helper())?.into_static())
}

/// Returns the hub index of the connector or pipeline that an endpoint of a `connect` statement names.
fn find_endpoint(names: &HashMap<&str, usize>, kind: &str, endpoint: &DeployEndpoint) -> Result<usize> {
    let name = endpoint.alias();
    names
        .get(name)
        .copied()
        .ok_or_else(|| error_at(endpoint, format!("there is no {kind} `{name}`; add `create {kind} {name};`")))
}

/// Returns the index in `ports` of the port that an endpoint of a `connect` statement names.
fn find_port(ports: &[PortCounter], kind: &str, endpoint: &DeployEndpoint) -> Result<usize> {
    let names = ports.iter().map(|counter| &counter.port);
    names.clone().position(|port| port == endpoint.port()).ok_or_else(|| unknown_port_error(endpoint, kind, names))
}

fn unknown_port_error(endpoint: &DeployEndpoint, kind: &str, known: impl IntoIterator<Item: ToString>) -> Error {
    let known: Vec<String> = known.into_iter().map(|port| port.to_string()).collect();
    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    error_at(endpoint, format!("`{}` has no {kind} `{}`; it has: {known}", endpoint.alias(), endpoint.port()))
}
