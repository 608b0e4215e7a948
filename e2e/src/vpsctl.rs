//! The real `vpsctl`, run in the namespace.

use std::process::{Command, Output, Stdio};

use serde_json::Value;

use crate::netns::Netns;
use crate::secrets::Secrets;
use crate::{Error, Result, paths};

/// Calls `vpsctl` in a lab's namespace.
#[derive(Debug, Clone)]
pub struct Vpsctl {
    netns: Netns,
    servers: String,
    secrets: Option<Secrets>,
}

/// The exit code and the output of one call.
#[derive(Debug, Clone)]
pub struct Answer {
    /// The exit code, or 255 if the process was killed by a signal.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl Vpsctl {
    /// Creates an administrator client. Without `secrets`, it connects in plaintext without a
    /// token.
    pub fn new(netns: Netns, servers: String, secrets: Option<Secrets>) -> Self {
        Self { netns, servers, secrets }
    }

    /// Builds the command without running it.
    pub fn command(&self, arguments: &[&str]) -> Result<Command> {
        let mut command = self.netns.command(paths::program("vpsctl"))?;
        command.env("DROVER_SERVER", &self.servers).args(arguments).stdin(Stdio::null());
        if let Some(secrets) = &self.secrets {
            command.env("DROVER_CA", secrets.ca()).env("DROVER_TOKEN_FILE", secrets.admin_token());
        }
        Ok(command)
    }

    /// Runs `vpsctl`, which may fail, and returns its exit code and output.
    pub fn call(&self, arguments: &[&str]) -> Result<Answer> {
        let output: Output = self
            .command(arguments)?
            .output()
            .map_err(|e| Error::other(format!("cannot run vpsctl: {e}")))?;
        Ok(Answer {
            code: output.status.code().unwrap_or(255),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }

    /// Runs `vpsctl`, which must succeed, and returns its standard output.
    pub fn run(&self, arguments: &[&str]) -> Result<String> {
        let answer = self.call(arguments)?;
        if answer.code == 0 {
            return Ok(answer.out);
        }
        Err(Error::Program {
            program: format!("vpsctl {}", arguments.join(" ")),
            reason: format!("exit code {}: {}", answer.code, answer.err.trim_end()),
        })
    }

    /// As [`run`](Self::run), with the arguments separated by spaces.
    pub fn run_line(&self, line: &str) -> Result<String> {
        self.run(&line.split_whitespace().collect::<Vec<_>>())
    }

    /// Runs `vpsctl -o json`, which must succeed, and returns the JSON.
    pub fn json(&self, arguments: &[&str]) -> Result<Value> {
        let mut all = vec!["-o", "json", "--timeout", "20s"];
        all.extend(arguments);
        let out = self.run(&all)?;
        serde_json::from_str(&out)
            .map_err(|e| Error::other(format!("vpsctl {}: {e} in {out:?}", arguments.join(" "))))
    }

    /// Starts an operation with `--detach` and returns its name.
    pub fn start(&self, arguments: &[&str]) -> Result<String> {
        let mut all = arguments.to_vec();
        all.push("--detach");
        let operation = self.json(&all)?;
        operation["name"]
            .as_str()
            .map(str::to_owned)
            .ok_or_else(|| Error::other(format!("vpsctl {}: {operation}", arguments.join(" "))))
    }
}
