//! Builds the operator graph from statements. Nested pipelines are inlined. Streams, pass-through selects, and nodes
//! that cannot reach an output are eliminated.

use super::{Node, Pipeline, PortCounter, Target};
use crate::event::Port;
use crate::operators::{self, Operator, Script};
use crate::prelude::*;
use crate::troy::{ast_helper, error_at};
use std::collections::HashMap;
use std::mem::{replace, take};
use tremor_script::Result;
use tremor_script::ast::{
    Helper, Ident, NodeId, OperatorDefinition, PipelineDefinition, Query, ScriptDefinition, SelectStmt, Stmt,
};
use tremor_script::errors::Error;
use tremor_script::pos::Span;

impl Pipeline {
    pub(crate) fn build(name: String, query: &Query<'static>) -> Result<Self> {
        let mut graph = Graph::default();
        let Ports { inputs, outputs } = graph.add_pipeline(query)?;
        for (output, (_, vertex)) in outputs.iter().enumerate() {
            graph.vertices[*vertex].state = VertexState::Eliminated(vec![Target::Output(output)]);
        }
        let entries = inputs.iter().map(|(_, vertex)| graph.resolve(*vertex, &Port::In, query.extent()));
        let entries = entries.collect::<Result<_>>()?;
        let counters = |ports: Vec<_>| ports.into_iter().map(|(port, _)| PortCounter { port, events: 0 }).collect();
        let inputs = counters(inputs);
        let outputs = counters(outputs);
        let nodes = graph.nodes;
        Ok(Self {
            name,
            inputs,
            outputs,
            errors: 0,
            rejected: Vec::new(),
            input_targets: entries,
            nodes,
            pending: Vec::new(),
            emitted: Vec::new(),
        })
    }
}

/// The operator graph of a pipeline while it is being built.
#[derive(Default)]
struct Graph {
    vertices: Vec<Vertex>,
    nodes: Vec<Node>,
}

/// A stream, port or operator in the graph that is being built, with its outgoing edges.
struct Vertex {
    state: VertexState,
    edges: Vec<Edge>,
}

/// How far a vertex of the pipeline graph has been resolved to a runtime node.
enum VertexState {
    /// Not resolved yet. A vertex without an operator is a stream.
    Unresolved(Option<Box<dyn Operator>>),
    /// Resolution is in progress, so reaching this vertex again means that there is a cycle.
    Resolving,
    /// Resolved to the node with this index.
    Node(usize),
    /// Has no node of its own. Its events go directly to these targets.
    Eliminated(Vec<Target>),
}

struct Edge {
    from: Port,
    /// The index of the destination vertex, and its input port.
    to: (usize, Port),
    /// The source location of the select that created the edge.
    statement: Span,
}

/// The ports of a pipeline with their vertices.
#[derive(Default)]
struct Ports {
    inputs: Vec<(Port, usize)>,
    outputs: Vec<(Port, usize)>,
}

/// The names that are visible to the statements of one pipeline.
#[derive(Default)]
struct Scope {
    ports: Ports,
    names: HashMap<String, ScopeEntry>,
}

/// What a name in a pipeline refers to: a vertex of the graph, by index, or the ports of a nested pipeline.
enum ScopeEntry {
    Vertex(usize),
    Pipeline(Ports),
}

/// Whether a name appears in the `from` or the `into` clause of a select.
#[derive(Clone, Copy)]
enum Side {
    From,
    Into,
}

impl Graph {
    /// Adds a vertex for an operator, or for a stream if `operator` is `None`, and returns its index.
    fn add(&mut self, operator: Option<Box<dyn Operator>>) -> usize {
        self.vertices.push(Vertex { state: VertexState::Unresolved(operator), edges: Vec::new() });
        self.vertices.len() - 1
    }

    /// Returns the vertex of a port, adding it if it is new.
    fn port(&mut self, ports: &mut Vec<(Port, usize)>, port: Port) -> usize {
        find_port(ports, &port).unwrap_or_else(|| {
            let vertex = self.add(None);
            ports.push((port, vertex));
            vertex
        })
    }

    fn add_pipeline(&mut self, query: &Query<'static>) -> Result<Ports> {
        let mut helper = ast_helper();
        helper.scope = query.scope.clone();
        let mut scope = Scope::default();
        for (names, ports) in [(&query.from, &mut scope.ports.inputs), (&query.into, &mut scope.ports.outputs)] {
            for name in names {
                scope.names.insert(name.to_string(), ScopeEntry::Vertex(self.port(ports, name.to_string().into())));
            }
        }
        for statement in &query.stmts {
            if let Stmt::SelectStmt(select) = statement {
                self.add_select(select, &mut scope, &helper)?;
            } else if let Some((name, created)) = self.create(statement, &mut helper)?
                && scope.names.insert(name.to_owned(), created).is_some()
            {
                return Err(error_at(statement, format!("the name `{name}` is already used in this pipeline")));
            }
        }
        Ok(scope.ports)
    }

    /// Executes a `create` statement, and returns the new name and its scope entry. `None` for other statements.
    fn create<'a>(
        &mut self,
        statement: &'a Stmt<'static>,
        helper: &mut Helper<'static, '_>,
    ) -> Result<Option<(&'a str, ScopeEntry)>> {
        let unknown = |kind: &str, id: &NodeId| error_at(statement, format!("the {kind} `{id}` is not defined"));
        let (name, operator) = match statement {
            Stmt::StreamCreate(create) => (&create.id, None),
            Stmt::OperatorCreate(create) => {
                let found: Option<OperatorDefinition> = helper.get(&create.target)?;
                let mut definition = found.ok_or_else(|| unknown("operator", &create.target))?;
                definition.params.ingest_creational_with(&create.params)?;
                (&create.id, Some(operators::create(&definition, helper)?))
            }
            Stmt::ScriptCreate(create) => {
                let found: Option<ScriptDefinition> = helper.get(&create.target)?;
                let mut definition = found.ok_or_else(|| unknown("script", &create.target))?;
                definition.params.ingest_creational_with(&create.params)?;
                (&create.id, Some(Box::new(Script::new(definition, helper)?) as Box<dyn Operator>))
            }
            Stmt::PipelineCreate(create) => {
                let found: Option<PipelineDefinition> = helper.get(&create.target)?;
                let definition = found.ok_or_else(|| unknown("pipeline", &create.target))?;
                let ports = self.add_pipeline(&definition.to_query(&create.params, helper)?)?;
                return Ok(Some((&create.alias, ScopeEntry::Pipeline(ports))));
            }
            _ => return Ok(None),
        };
        Ok(Some((name, ScopeEntry::Vertex(self.add(operator)))))
    }

    fn add_select(
        &mut self,
        select: &SelectStmt<'static>,
        scope: &mut Scope,
        helper: &Helper<'static, '_>,
    ) -> Result<()> {
        let (source, from) = self.endpoint(&select.stmt.from, Side::From, scope)?;
        let to = self.endpoint(&select.stmt.into, Side::Into, scope)?;
        let vertex = self.add(operators::build_select(select, helper)?);
        let statement = select.extent();
        self.vertices[source].edges.push(Edge { from, to: (vertex, Port::In), statement });
        self.vertices[vertex].edges.push(Edge { from: Port::Out, to, statement });
        Ok(())
    }

    /// Resolves the `from` or `into` clause of a select to a vertex and a port.
    fn endpoint(&mut self, (name, port): &(Ident, Ident), side: Side, scope: &mut Scope) -> Result<(usize, Port)> {
        let port = Port::from(port.to_string());
        let unknown_port = || error_at(name, format!("the pipeline `{name}` has no port `{port}`"));
        let entry = scope.names.get(name.as_str()).ok_or_else(|| unknown_name_error(name))?;
        Ok(match (entry, side) {
            (ScopeEntry::Pipeline(inner), Side::From) => {
                (find_port(&inner.outputs, &port).ok_or_else(unknown_port)?, Port::Out)
            }
            (ScopeEntry::Pipeline(inner), Side::Into) => {
                (find_port(&inner.inputs, &port).ok_or_else(unknown_port)?, Port::In)
            }
            // `in/NAME` and `out/NAME` are additional ports of this pipeline.
            (_, Side::From) if name.as_str() == "in" && port != Port::Out => {
                (self.port(&mut scope.ports.inputs, port), Port::Out)
            }
            (_, Side::Into) if name.as_str() == "out" && port != Port::In => {
                (self.port(&mut scope.ports.outputs, port), Port::In)
            }
            (ScopeEntry::Vertex(vertex), _) => (*vertex, port),
        })
    }

    /// Returns the final targets of the events that `statement` sends to this port of a vertex.
    fn resolve(&mut self, vertex: usize, port: &Port, statement: Span) -> Result<Vec<Target>> {
        let state = match replace(&mut self.vertices[vertex].state, VertexState::Resolving) {
            VertexState::Unresolved(operator) => self.resolve_vertex(vertex, operator)?,
            state => state,
        };
        let targets = match &state {
            VertexState::Node(node) => vec![Target::Node(*node, port.clone())],
            VertexState::Eliminated(targets) => targets.clone(),
            _ => return Err(error_at(&statement, "this select creates a cycle; a pipeline must be acyclic")),
        };
        self.vertices[vertex].state = state;
        Ok(targets)
    }

    /// Resolves the outgoing edges of the vertex with this index. It becomes a node if it has an operator and any
    /// target, and is eliminated otherwise.
    fn resolve_vertex(&mut self, vertex: usize, operator: Option<Box<dyn Operator>>) -> Result<VertexState> {
        let mut routes: HashMap<Port, Vec<Target>> = HashMap::new();
        for Edge { from, to, statement } in take(&mut self.vertices[vertex].edges) {
            routes.entry(from).or_default().extend(self.resolve(to.0, &to.1, statement)?);
        }
        Ok(match operator {
            Some(operator) if routes.values().any(|targets| !targets.is_empty()) => {
                self.nodes.push(Node { operator, routes: routes.into_iter().collect(), rank: vertex });
                VertexState::Node(self.nodes.len() - 1)
            }
            _ => VertexState::Eliminated(routes.remove(&Port::Out).unwrap_or_default()),
        })
    }
}

fn find_port(ports: &[(Port, usize)], port: &Port) -> Option<usize> {
    ports.iter().find(|(name, _)| name == port).map(|(_, vertex)| *vertex)
}

fn unknown_name_error(name: &Ident) -> Error {
    error_at(name, format!("there is no stream, script, operator or pipeline `{name}`; create it before this select"))
}
