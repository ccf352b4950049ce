//! Gives a command a connection to its cluster for as long as it runs.

use crate::args::{Args, Command, Format};
use crate::cluster::Cluster;
use crate::output;
use anyhow::Result;
use tracing::{Instrument, Span};

/// The options with which a command connects to its cluster.
pub struct Session {
    /// The value of `--cluster`.
    cluster: Option<String>,
    format: Format,
    /// Whether `--interpret` was given to a command whose jobs may run the built-in machine.
    wants_interpreter_on_nodes: bool,
    trace_name: Option<&'static str>,
}

impl Session {
    /// Takes the options from the command line. Nothing is connected yet.
    pub fn new(args: &Args) -> Session {
        Session {
            cluster: args.cluster.clone(),
            format: args.output,
            wants_interpreter_on_nodes: args.interpret && args.command.uses_builtin_machine_on_nodes(),
            trace_name: trace_name(&args.command),
        }
    }

    /// Like [`Session::with`], for the usual signature of a command's function.
    pub async fn run<C>(
        self,
        run: impl AsyncFnOnce(&Cluster, C, Format) -> Result<u8>,
        command: C,
    ) -> Result<u8> {
        let format = self.format;
        self.with(async |cluster| run(cluster, command, format).await).await
    }

    /// Connects to the cluster, calls `run`, and closes the connection whether or not `run` has succeeded.
    pub async fn with(self, run: impl AsyncFnOnce(&Cluster) -> Result<u8>) -> Result<u8> {
        // The futures are boxed, because the dispatch would otherwise need stack space for those of every command.
        let cluster = Box::pin(self.connect()).await?;
        let result = Box::pin(run(&cluster)).instrument(self.span()).await;
        Box::pin(cluster.close()).await;
        result
    }

    async fn connect(&self) -> Result<Cluster> {
        let cluster = Cluster::open(self.cluster.as_deref()).await?;
        if self.wants_interpreter_on_nodes && !cluster.has_node_in_this_process() {
            let reason = match cluster.is_embedded() {
                true => "another heddle process is serving the embedded cluster",
                false => "each node has its own setting",
            };
            output::eprint_line(format_args!(
                "heddle: warning: --interpret (HEDDLE_INTERPRET) has no effect on the jobs of this command, because {reason}"
            ));
        }
        Ok(cluster)
    }

    /// Returns the root of the command's trace. The spans that servers create for this command are its descendants.
    fn span(&self) -> Span {
        let named = |name| tracing::info_span!("heddle", otel.name = format!("heddle {name}"));
        self.trace_name.map_or_else(Span::none, named)
    }
}

/// Returns the name that the command has in traces. `heddle ui` is a server, so it has no trace of its own.
fn trace_name(command: &Command) -> Option<&'static str> {
    Some(match command {
        Command::Record(_) => "record",
        Command::Replay(_) => "replay",
        Command::Hunt(_) => "hunt",
        Command::Index(_) => "index",
        Command::Query(_) => "query",
        Command::Profile(_) => "profile",
        Command::Import(_) => "import",
        Command::Export(_) => "export",
        Command::Ui(_) => return None,
        _ => "command",
    })
}
