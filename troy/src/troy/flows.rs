//! The flows of a file, and the binding of their arguments.

use super::report::{format_error, warn};
use super::{Source, ast_helper, functions, parse_json};
use crate::prelude::*;
use anyhow::{Context as _, Result, ensure};
use std::collections::{BTreeMap, BTreeSet};
use tremor_script::arena::Arena;
use tremor_script::ast::optimizer::Optimizer;
use tremor_script::ast::{ConnectStmt, CreateStmt, CreateTargetDefinition, FlowDefinition, ImutExpr, Query};
use tremor_script::deploy::Deploy;
use tremor_script::lexer::{Lexer, Token};
use tremor_script::pos::Span;

/// The arguments of a flow, by name.
pub(crate) type Args = BTreeMap<String, serde_json::Value>;

/// A parsed `.troy` file.
pub(crate) struct Program(Deploy);

/// A flow with its arguments bound.
pub(crate) struct Flow {
    pub(crate) name: String,
    /// The flow's `create` statements for connectors and pipelines.
    pub(crate) creates: Vec<CreateStmt<'static>>,
    pub(crate) connections: Vec<ConnectStmt>,
}

impl Flow {
    fn new(name: &str, definition: FlowDefinition<'static>) -> Self {
        Self { name: name.to_owned(), creates: definition.creates, connections: definition.connections }
    }

    /// The statements of the pipeline that the flow creates under this name, with its arguments bound.
    pub(crate) fn pipeline(&self, name: &str) -> Result<Query<'static>> {
        let pipelines = BTreeMap::from_iter(self.creates.iter().filter_map(|create| match &create.defn {
            CreateTargetDefinition::Pipeline(definition) => Some((&create.instance_alias, (definition, &create.with))),
            CreateTargetDefinition::Connector(_) => None,
        }));
        let (definition, with) = pipelines.get(&name.to_owned()).with_context(|| {
            format!("flow '{}' has no pipeline '{name}'; it has {}", self.name, quoted_list(pipelines.keys().copied()))
        })?;
        definition.to_query(with, &mut ast_helper()).map_err(format_error)
    }
}

impl Program {
    pub(crate) fn parse(source: &Source) -> Result<Self> {
        let (functions, aggregates) = functions::registries();
        let parsed = Deploy::parse(&source.text, functions, aggregates).map_err(format_error)?;
        for warning in &parsed.warnings {
            warn(&warning.inner, &warning.msg);
        }
        Ok(Self(parsed))
    }

    pub(crate) fn definitions(&self) -> &BTreeMap<String, FlowDefinition<'static>> {
        &self.0.deploy.scope.content.flows
    }

    /// The flows that the file's `deploy` statements start.
    pub(crate) fn deployed(&self) -> Vec<Flow> {
        self.0.iter_flows().map(|deploy| Flow::new(&deploy.instance_alias, deploy.defn.clone())).collect()
    }

    pub(crate) fn warn_about_deploys(&self) {
        for deploy in self.0.iter_flows() {
            warn(deploy, "`deploy` is ignored in an app; start the flow with `longshore flow start`");
        }
    }

    /// The kinds of all connectors that this file defines or creates.
    pub(crate) fn connector_kinds(&self) -> Result<Vec<(String, Span)>> {
        // Scan the tokens, because the syntax tree omits definitions that are never created.
        let tokens = Lexer::new(Arena::io_get(self.0.aid)?, self.0.aid).tokenize_until_err();
        let is_blank =
            |token: &Token| matches!(token, Token::Whitespace(_) | Token::NewLine | Token::SingleLineComment(_));
        let tokens: Vec<_> = tokens.filter(|token| !is_blank(&token.value)).collect();
        let defined = tokens.array_windows().filter_map(|[define, keyword, _name, _from, kind]| {
            let (Token::Define, Token::Connector, Token::Ident(name, _)) = (&define.value, &keyword.value, &kind.value)
            else {
                return None;
            };
            Some((name.to_string(), kind.span))
        });
        let created = self.definitions().values().flat_map(|flow| &flow.creates).filter_map(|create| {
            let CreateTargetDefinition::Connector(connector) = &create.defn else { return None };
            Some((connector.builtin_kind.clone(), connector.extent()))
        });
        Ok(defined.chain(created).collect())
    }

    /// The arguments of a flow as stored in `app.json`: each with its default, or null if it is required.
    pub(crate) fn defaults(&self, flow: &str) -> Result<Args> {
        let mut params = self.definition(flow)?.params.clone();
        let helper = ast_helper();
        Optimizer::new(&helper).walk_definitional_args(&mut params).map_err(format_error)?;
        let mut defaults = Args::new();
        for (name, default) in params.args.0 {
            let default = default.map(|default| default.try_into_value(&helper)).transpose().map_err(format_error)?;
            if default.as_ref().is_some_and(Value::is_null) {
                warn(&name, "a null default makes this argument required when the flow is started");
            }
            defaults.insert(name.to_string(), serde_json::to_value(default)?);
        }
        Ok(defaults)
    }

    /// Binds `args` to the flow `name`. Fails if an argument is unknown or a required one is missing.
    pub(crate) fn instantiate(&self, name: &str, args: &Args) -> Result<Flow> {
        let mut definition = self.definition(name)?.clone();
        let params = &mut definition.params.args.0;
        let known: BTreeSet<String> = params.iter().map(|(name, _)| name.to_string()).collect();
        let unknown: Vec<_> = args.keys().filter(|name| !known.contains(*name)).collect();
        ensure!(
            unknown.is_empty(),
            "flow '{name}' has no argument {}; it has {}",
            quoted_list(unknown),
            quoted_list(&known)
        );
        let mut missing = Vec::new();
        for (name, value) in params {
            if let Some(arg) = args.get(name.as_str()) {
                *value = Some(ImutExpr::literal(Box::new(name.meta().clone()), parse_json(arg.to_string())?));
            } else if value.is_none() {
                missing.push(name.to_string());
            }
        }
        ensure!(missing.is_empty(), "flow '{name}' needs the argument {}; add --arg NAME=VALUE", quoted_list(&missing));
        substitute_flow_args(&mut definition).map_err(format_error)?;
        Ok(Flow::new(name, definition))
    }

    fn definition(&self, name: &str) -> Result<&FlowDefinition<'static>> {
        let flows = self.definitions();
        flows
            .get(name)
            .with_context(|| format!("there is no flow '{name}'; the file has {}", quoted_list(flows.keys())))
    }
}

/// Substitutes the flow's arguments into its `create … with` clauses. Within a definition, `args` refers to that
/// definition's own arguments.
fn substitute_flow_args(flow: &mut FlowDefinition<'static>) -> tremor_script::Result<()> {
    let mut helper = ast_helper();
    Optimizer::new(&helper).walk_definitional_args(&mut flow.params)?;
    let args = flow.params.render()?;
    flow.creates.iter_mut().try_for_each(|create| create.with.substitute_args(&args, &mut helper))
}

fn quoted_list<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    let quoted: Vec<String> = names.into_iter().map(|name| format!("'{name}'")).collect();
    if quoted.is_empty() { "none".to_owned() } else { quoted.join(", ") }
}
