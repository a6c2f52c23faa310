//! Checks the layout rules that no lint covers: module layers, crates exclusive to a module, determinism of `state/`, file
//! and function lengths, and leftovers. docs/internals/architecture.md explains the rules.
//!
//! Every Rust file is parsed into tokens and a syntax tree, so comments, strings and line breaks cannot fool a rule. Each
//! rule is also run on a deliberate violation, so a rule that stops matching fails too.

#[path = "tidy/cycles.rs"]
mod cycles;
#[path = "tidy/names.rs"]
mod names;
#[path = "tidy/statements.rs"]
mod statements;
#[path = "tidy/surface.rs"]
mod surface;
#[path = "tidy/terminal.rs"]
mod terminal;

use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{LazyLock, mpsc};

use proc_macro2::{Delimiter, LineColumn, TokenStream, TokenTree};
use syn::visit::{self, Visit};

/// A top-level module under `src/`, the modules that it may use, and the crates that only it may name.
struct Module {
    name: &'static str,
    may_use: &'static [&'static str],
    /// As paths, such as `tokio_util::codec`. Several modules can share a crate.
    crates: &'static [&'static str],
}

/// Everything below the front ends, for the modules that may use all of it.
const CORE: &[&str] = &[
    "types",
    "codec",
    "host",
    "latest_value",
    "clock",
    "rate_limit",
    "audit",
    "encryption",
    "storage",
    "tls",
    "telemetry",
    "transport",
    "state",
    "replica",
    "raft",
    "backup",
];

/// The layers, lowest first. Keep this table in line with the code map in docs/internals/architecture.md.
const MODULES: &[Module] = &[
    Module { name: "test_support", may_use: &[], crates: &[] },
    Module { name: "types", may_use: &[], crates: &["jiff"] },
    Module { name: "codec", may_use: &["types"], crates: &[] },
    Module { name: "host", may_use: &["types"], crates: &["mimalloc"] },
    Module { name: "latest_value", may_use: &[], crates: &[] },
    Module { name: "clock", may_use: &["types", "host"], crates: &[] },
    Module { name: "net", may_use: &["host", "clock"], crates: &["dns_lookup", "reqwest"] },
    Module { name: "rate_limit", may_use: &["clock"], crates: &[] },
    Module { name: "audit", may_use: &["types", "host", "clock"], crates: &[] },
    Module { name: "encryption", may_use: &["codec", "host"], crates: &[] },
    Module {
        name: "storage",
        may_use: &["types", "codec", "host::disk_space", "host::io_fault", "host::page_cache", "clock", "encryption"],
        crates: &["sled"],
    },
    Module {
        name: "tls",
        may_use: &["types", "codec", "host", "net::names", "clock", "rate_limit"],
        crates: &[
            "rustls",
            "tokio_rustls",
            "rustls_native_certs",
            "webpki",
            "rcgen",
            "p256",
            "p384",
            "p521",
            "dns_lookup",
        ],
    },
    Module { name: "telemetry", may_use: &["types", "clock"], crates: &["tracing_subscriber"] },
    Module {
        name: "transport",
        may_use: &["types", "host", "net", "clock", "tls", "telemetry"],
        crates: &["tokio_util::codec"],
    },
    Module { name: "state", may_use: &["types", "codec", "host::io_fault", "encryption", "storage"], crates: &[] },
    Module {
        name: "replica",
        may_use: &["types", "codec", "host", "latest_value", "clock", "telemetry", "encryption", "storage", "state"],
        crates: &[],
    },
    Module {
        name: "raft",
        may_use: &[
            "types",
            "codec",
            "host",
            "latest_value",
            "clock",
            "rate_limit",
            "telemetry",
            "encryption",
            "storage",
            "transport",
            "state",
            "replica",
        ],
        crates: &["openraft", "raft_log", "codeq"],
    },
    Module {
        name: "backup",
        may_use: &[
            "types",
            "codec",
            "host",
            "latest_value",
            "net::http_resolver",
            "net::names",
            "clock",
            "rate_limit",
            "encryption",
            "storage",
            "state",
            "tls",
        ],
        crates: &["object_store", "age", "croner", "reqwest"],
    },
    Module { name: "node", may_use: CORE, crates: &[] },
    Module {
        name: "service",
        may_use: &[
            "types",
            "codec",
            "host",
            "latest_value",
            "net",
            "clock",
            "rate_limit",
            "audit",
            "telemetry::stages",
            "state",
            "node",
        ],
        crates: &["jsonwebtoken", "argon2", "bcrypt"],
    },
    Module { name: "wire", may_use: &["types", "codec"], crates: &["utoipa"] },
    Module {
        name: "api",
        // From `storage`, only the two types that appear in the interfaces of `state` and `node`.
        may_use: &[
            "types",
            "codec",
            "host",
            "net",
            "clock",
            "audit",
            "encryption::DataFile",
            "tls",
            "telemetry",
            "state",
            "storage::Order",
            "storage::Error",
            "node",
            "service",
            "wire",
        ],
        crates: &["axum", "http", "utoipa"],
    },
    Module { name: "etcd_proto", may_use: &[], crates: &["http", "tonic", "prost"] },
    Module {
        name: "etcd",
        may_use: &[
            "types",
            "codec",
            "host",
            "net",
            "clock",
            "audit",
            "telemetry",
            "state",
            "storage::Order",
            "storage::Error",
            "node",
            "service",
            "etcd_proto",
        ],
        crates: &["axum", "http", "tonic", "prost"],
    },
    Module { name: "console", may_use: &[], crates: &["axum", "http", "rust_embed"] },
    Module { name: "listener", may_use: &["host", "net", "tls", "api", "etcd", "console"], crates: &["axum", "http"] },
    Module {
        name: "client",
        may_use: &["types", "codec", "host", "net::http_resolver", "net::names", "clock", "tls", "wire"],
        crates: &["reqwest", "http"],
    },
    Module {
        name: "diagnosis",
        may_use: &[
            "types",
            "clock",
            "tls::ChainLink",
            "state::Level",
            "raft::Timers",
            "backup",
            "node",
            "wire",
            "client",
        ],
        crates: &[],
    },
    Module {
        name: "migrate",
        may_use: &[
            "types",
            "codec",
            "net::names",
            "clock",
            "encryption::DataFile",
            "tls",
            "state",
            "node",
            "service::is_supported_bcrypt",
            "client",
            "wire",
            "etcd_proto",
        ],
        crates: &["reqwest", "http", "tonic", "prost"],
    },
    Module {
        name: "workload",
        may_use: &["types", "net::names", "clock", "tls", "client", "wire", "etcd_proto"],
        crates: &["hdrhistogram", "http", "tonic"],
    },
    Module {
        name: "sync",
        may_use: &[
            "types",
            "codec",
            "host",
            "latest_value",
            "clock",
            "net::names",
            "tls",
            "state",
            "storage::Order",
            "node",
            "wire",
            "client",
        ],
        crates: &["reqwest", "async_nats", "rskafka"],
    },
    Module {
        name: "server",
        may_use: &[
            "types",
            "host",
            "net",
            "clock",
            "audit",
            "encryption",
            "tls",
            "telemetry",
            "transport",
            // Only for its configuration.
            "state::Grant",
            "state::Permission",
            "raft::RaftConfig",
            "raft::Timers",
            "node",
            "service",
            "wire",
            "api",
            "etcd",
            "listener",
            "sync",
        ],
        crates: &[],
    },
    Module { name: "config", may_use: &["*"], crates: &["clap"] },
    Module {
        name: "recovery",
        may_use: &[
            "types",
            "host",
            "net::names",
            "clock",
            "encryption",
            "storage",
            "tls",
            "telemetry",
            "transport",
            "state",
            "raft",
            "backup",
            "node",
            "service::NewToken",
            "wire",
            "client",
            "migrate",
            // A drill starts the restored data as a member.
            "api::ApiConfig",
            "server",
            "config",
        ],
        crates: &[],
    },
    Module {
        name: "process",
        may_use: &[
            "types",
            "codec",
            "host",
            "clock",
            "encryption",
            "tls",
            "telemetry",
            "state::StateConfig",
            "raft",
            "node",
            "wire",
            "api",
            "etcd_proto",
            "migrate",
            "server",
            "config",
            "recovery",
        ],
        crates: &["sd_notify"],
    },
    Module { name: "cli", may_use: &["*"], crates: &["clap", "clap_complete", "clap_mangen", "anyhow", "indicatif"] },
    Module { name: "internals", may_use: &["*"], crates: &[] },
    Module { name: "main", may_use: &["*"], crates: &["clap", "anyhow", "mimalloc"] },
    Module { name: "lib", may_use: &["*"], crates: &[] },
];

/// The paths that `state/` may not use, because their results differ between replicas or runs.
const BANNED_IN_STATE: &[&str] = &[
    "HashMap",
    "HashSet",
    "f32",
    "f64",
    "async",
    "await",
    "tokio",
    "rand",
    "SystemTime",
    "Instant",
    "std::time",
    "std::env",
    "RandomState",
];

/// The enums that `state/` must match without a catch-all arm.
const DECIDED_EXHAUSTIVELY: &[&str] = &["Operation", "TxnOp"];

/// The entries allowed at the top of the repository, besides dotfiles.
const TOP_LEVEL: &[&str] = &[
    "Cargo.toml",
    "Cargo.lock",
    "LICENSE",
    "LICENSE-APACHE",
    "LICENSE-MIT",
    "README.md",
    "docker-compose.yml",
    "docs",
    "scripts",
    "src",
    "tests",
    // Made by building and by `quorate dev`; ignored by git.
    "target",
    "quorate-data",
];

/// Lines of code in one file, without tests.
const FILE_CODE_LINES_MAX: usize = 550;
/// Lines of code in one function, signature and braces included, without tests.
const FUNCTION_CODE_LINES_MAX: usize = 85;
/// Characters in the `//!` header of a file: fewer cannot say what the file is for.
const HEADER_CHARS_MIN: usize = 40;

/// One violation of a rule.
struct Finding {
    file: String,
    line: usize,
    what: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}: {}", self.file, self.line, self.what)
    }
}

/// A path as written in the code (`crate::state::Txn` → three segments); a group of imports gives one for each.
struct Mention {
    segments: Vec<String>,
    line: usize,
    /// The number of inline modules around the path.
    nesting: usize,
    in_test: bool,
    after_use: bool,
    after_dot: bool,
    /// Whether a call without arguments follows.
    empty_call: bool,
    bang: bool,
}

impl Mention {
    fn starts_with(&self, path: &str) -> bool {
        let mut own = self.segments.iter();
        path.split("::").all(|part| own.next().is_some_and(|segment| segment == part))
    }
}

/// A Rust file, parsed.
struct Source {
    /// The path relative to the repository root, with `/` as the separator.
    path: String,
    text: String,
    tree: syn::File,
    mentions: Vec<Mention>,
    /// First and last line of each item under `#[cfg(test)]`.
    test_lines: Vec<(usize, usize)>,
    floats: Vec<usize>,
    ignored: Vec<usize>,
}

impl Source {
    fn new(path: &str, text: &str) -> Self {
        let tree = syn::parse_file(text).unwrap_or_else(|error| panic!("{path} is not valid Rust: {error}"));
        let tokens: TokenStream = text.parse().unwrap_or_else(|error| panic!("{path} has no tokens: {error}"));
        let mut source = Self {
            path: path.to_owned(),
            text: text.to_owned(),
            tree,
            mentions: Vec::new(),
            test_lines: Vec::new(),
            floats: Vec::new(),
            ignored: Vec::new(),
        };
        let all_test = source.is_test_file();
        source.walk(tokens, 0, all_test);
        source
    }

    fn is_test_file(&self) -> bool {
        self.path.starts_with("tests/") || self.path.contains("/tests/") || self.path.ends_with("/tests.rs")
    }

    /// `state` for `src/state/apply.rs`; `None` outside `src/`.
    fn module(&self) -> Option<&str> {
        self.path.strip_prefix("src/")?.split(['/', '.']).next()
    }

    /// How many modules deep the file is: 1 for `src/clock.rs` and `src/state/mod.rs`.
    fn depth(&self) -> usize {
        let modules = self.path.trim_start_matches("src/").trim_end_matches(".rs").split('/');
        modules.filter(|name| !["mod", "lib", "main"].contains(name)).count()
    }

    fn in_test(&self, line: usize) -> bool {
        self.is_test_file() || self.test_lines.iter().any(|(first, last)| (*first..=*last).contains(&line))
    }

    /// Counts the lines from `first` to `last`, without blank lines, comments and tests.
    fn code_lines(&self, first: usize, last: usize) -> usize {
        let lines = self.text.lines().zip(1..).skip(first - 1).take(last + 1 - first);
        let code = lines.filter(|(text, _)| !text.trim().is_empty() && !text.trim_start().starts_with("//"));
        code.filter(|(_, line)| !self.in_test(*line)).count()
    }

    fn finding(&self, line: usize, what: impl Into<String>) -> Finding {
        Finding { file: self.path.clone(), line, what: what.into() }
    }

    /// Collects paths, test spans, float literals and `#[ignore]` attributes.
    fn walk(&mut self, tokens: TokenStream, nesting: usize, in_test: bool) {
        let tokens: Vec<TokenTree> = tokens.into_iter().collect();
        let (mut at, mut test_item, mut test_from) = (0, false, 0);
        while at < tokens.len() {
            match &tokens[at] {
                TokenTree::Ident(_) => at = self.path_at(&tokens, at, &[], nesting, in_test || test_item),
                TokenTree::Literal(literal) => {
                    if matches!(syn::parse_str(&literal.to_string()), Ok(syn::Lit::Float(_))) && !in_test && !test_item
                    {
                        self.floats.push(literal.span().start().line);
                    }
                    at += 1;
                }
                TokenTree::Punct(punct) => {
                    test_item &= punct.as_char() != ';';
                    at += 1;
                }
                TokenTree::Group(group) => {
                    let is_attribute =
                        group.delimiter() == Delimiter::Bracket && at > 0 && is_punct(tokens.get(at - 1), '#');
                    let text = group.stream().to_string().replace(' ', "");
                    if is_attribute && (text == "ignore" || text.starts_with("ignore=")) {
                        self.ignored.push(group.span().start().line);
                    }
                    if is_attribute
                        && ["cfg(test)", "cfg(any(test", "cfg(all(test"].iter().any(|cfg| text.starts_with(cfg))
                    {
                        (test_item, test_from) = (true, group.span().start().line);
                    }
                    let named = at >= 2 && is_ident(&tokens[at - 2], "mod");
                    let is_body = group.delimiter() == Delimiter::Brace;
                    self.walk(group.stream(), nesting + usize::from(is_body && named), in_test || test_item);
                    if is_body && test_item {
                        self.test_lines.push((test_from, group.span_close().end().line));
                        test_item = false;
                    }
                    at += 1;
                }
            }
        }
    }

    /// Reads the path that begins at `at`; returns where it ends.
    fn path_at(&mut self, tokens: &[TokenTree], at: usize, prefix: &[String], nesting: usize, in_test: bool) -> usize {
        let start = at;
        let mut at = at;
        let mut segments = prefix.to_vec();
        let LineColumn { line, .. } = tokens[at].span().start();
        while let Some(TokenTree::Ident(ident)) = tokens.get(at) {
            segments.push(ident.to_string());
            at += 1;
            if !(is_punct(tokens.get(at), ':') && is_punct(tokens.get(at + 1), ':')) {
                break;
            }
            at += 2;
        }
        if let Some(TokenTree::Group(group)) = tokens.get(at)
            && group.delimiter() == Delimiter::Brace
            && is_punct(tokens.get(at - 1), ':')
        {
            let members: Vec<TokenTree> = group.stream().into_iter().collect();
            let mut member = 0;
            while member < members.len() {
                member = match &members[member] {
                    TokenTree::Ident(_) => self.path_at(&members, member, &segments, nesting, in_test),
                    _ => member + 1,
                };
            }
            return at + 1;
        }
        let before = start.checked_sub(1).and_then(|before| tokens.get(before));
        let empty_call = matches!(tokens.get(at), Some(TokenTree::Group(group))
            if group.delimiter() == Delimiter::Parenthesis && group.stream().is_empty());
        self.mentions.push(Mention {
            segments,
            line,
            nesting,
            in_test,
            after_use: !prefix.is_empty() || before.is_some_and(|token| is_ident(token, "use")),
            after_dot: is_punct(before, '.'),
            empty_call,
            bang: is_punct(tokens.get(at), '!') && !is_punct(tokens.get(at + 1), '='),
        });
        at
    }
}

fn is_punct(token: Option<&TokenTree>, wanted: char) -> bool {
    matches!(token, Some(TokenTree::Punct(punct)) if punct.as_char() == wanted)
}

fn is_ident(token: &TokenTree, wanted: &str) -> bool {
    matches!(token, TokenTree::Ident(ident) if ident == wanted)
}

/// A module uses only what is listed in its row of [`MODULES`], by whatever form of path.
fn layers(source: &Source) -> Vec<Finding> {
    let Some(own) = source.module() else { return Vec::new() };
    let Some(module) = MODULES.iter().find(|module| module.name == own) else {
        return vec![source.finding(1, format!("\"{own}\" is not in the layer table in tests/tidy.rs"))];
    };
    let mut findings = Vec::new();
    for mention in &source.mentions {
        let supers = mention.segments.iter().take_while(|segment| *segment == "super").count();
        let from_root = match mention.segments.first().map(String::as_str) {
            Some("crate") => &mention.segments[1..],
            Some("super") if supers >= source.depth() + mention.nesting => &mention.segments[supers..],
            _ => continue,
        };
        let Some(used) = from_root.first() else { continue };
        let below =
            |path: &&str| path.split("::").zip(0..).all(|(part, at)| from_root.get(at).is_some_and(|s| s == part));
        // A test may use any lower layer for its setup.
        let lower =
            || MODULES.iter().map(|module| module.name).take_while(|name| *name != own).any(|name| name == used);
        let allowed = used == own
            || (mention.in_test && lower())
            || module.may_use.contains(&"*")
            || module.may_use.iter().any(below);
        if !allowed {
            findings.push(source.finding(mention.line, format!("`{own}` may not use `{}`", from_root.join("::"))));
        }
    }
    findings
}

/// A crate that is exclusive to a module is named nowhere else.
fn crates(source: &Source) -> Vec<Finding> {
    let Some(own) = source.module() else { return Vec::new() };
    let mut findings = Vec::new();
    for mention in source.mentions.iter().filter(|mention| mention.segments.len() > 1 || mention.after_use) {
        let Some(path) = MODULES.iter().flat_map(|module| module.crates).find(|path| mention.starts_with(path)) else {
            continue;
        };
        let owners: Vec<&str> =
            MODULES.iter().filter(|module| module.crates.contains(path)).map(|module| module.name).collect();
        if !mention.after_dot && !owners.contains(&own) {
            let what = format!("only {} may name `{path}`, not `{own}`", owners.join(", "));
            findings.push(source.finding(mention.line, what));
        }
    }
    findings
}

/// The HTTP front end reaches the node only through `service`, so that it cannot bypass authorization.
fn front_ends(source: &Source) -> Vec<Finding> {
    if !matches!(source.module(), Some("api" | "etcd")) {
        return Vec::new();
    }
    let reaches_node = |mention: &&Mention| {
        let is_accessor = mention.after_dot && mention.empty_call && mention.starts_with("node");
        is_accessor || mention.segments.iter().any(|segment| segment == "Node")
    };
    let violations = source.mentions.iter().filter(|mention| !mention.in_test).filter(reaches_node);
    violations.map(|mention| source.finding(mention.line, "a front end may not use the node; call `service`")).collect()
}

/// Nothing in `state/` that could make two replicas differ.
fn determinism(source: &Source) -> Vec<Finding> {
    if source.module() != Some("state") {
        return Vec::new();
    }
    let mut findings = Vec::new();
    for mention in source.mentions.iter().filter(|mention| !mention.in_test) {
        for banned in BANNED_IN_STATE {
            if mention.starts_with(banned) || mention.segments.iter().any(|segment| segment == banned) {
                findings.push(source.finding(mention.line, format!("`{banned}` is not allowed in state/")));
            }
        }
    }
    findings.extend(source.floats.iter().map(|line| source.finding(*line, "a float is not allowed in state/")));
    findings
}

/// No `_ =>` over an enum of which `state/` must decide on every variant.
fn exhaustiveness(source: &Source) -> Vec<Finding> {
    struct Matches<'a>(&'a Source, Vec<Finding>);
    struct Names(bool);
    impl<'ast> Visit<'ast> for Names {
        fn visit_path(&mut self, path: &'ast syn::Path) {
            self.0 |= path.segments.iter().any(|segment| DECIDED_EXHAUSTIVELY.iter().any(|name| segment.ident == name));
        }
    }
    impl<'ast> Visit<'ast> for Matches<'_> {
        fn visit_expr_match(&mut self, expression: &'ast syn::ExprMatch) {
            let mut names = Names(false);
            expression.arms.iter().for_each(|arm| names.visit_pat(&arm.pat));
            for arm in &expression.arms {
                let line = arm.fat_arrow_token.spans[0].start().line;
                let catches_all = match &arm.pat {
                    syn::Pat::Wild(_) => true,
                    // A bare lower-case name matches every value.
                    syn::Pat::Ident(name) => {
                        name.subpat.is_none() && name.ident.to_string().starts_with(char::is_lowercase)
                    }
                    _ => false,
                };
                if names.0 && catches_all && !self.0.in_test(line) {
                    self.1.push(self.0.finding(line, "a match over operations must not have a catch-all arm"));
                }
            }
            visit::visit_expr_match(self, expression);
        }
    }
    if source.module() != Some("state") {
        return Vec::new();
    }
    let mut matches = Matches(source, Vec::new());
    matches.visit_file(&source.tree);
    matches.1
}

/// Files and functions stay short; tests are named for a behaviour.
fn sizes_and_names(source: &Source) -> Vec<Finding> {
    struct Functions<'a>(&'a Source, Vec<Finding>);
    impl Functions<'_> {
        fn check(&mut self, attributes: &[syn::Attribute], signature: &syn::Signature, block: &syn::Block) {
            let (first, last) = (signature.fn_token.span.start().line, block.brace_token.span.close().end().line);
            let lines = self.0.code_lines(first, last);
            if lines > FUNCTION_CODE_LINES_MAX {
                let what =
                    format!("`{}` has {lines} lines of code; {FUNCTION_CODE_LINES_MAX} at most", signature.ident);
                self.1.push(self.0.finding(first, what));
            }
            let is_test = attributes
                .iter()
                .any(|attribute| attribute.path().segments.iter().any(|s| s.ident == "test" || s.ident == "apply"));
            if is_test && signature.ident.to_string().starts_with("test_") {
                self.1.push(self.0.finding(first, "a test is named for the behaviour it shows, without `test_`"));
            }
        }
    }
    impl<'ast> Visit<'ast> for Functions<'_> {
        fn visit_item_fn(&mut self, item: &'ast syn::ItemFn) {
            self.check(&item.attrs, &item.sig, &item.block);
            visit::visit_item_fn(self, item);
        }
        fn visit_impl_item_fn(&mut self, item: &'ast syn::ImplItemFn) {
            self.check(&item.attrs, &item.sig, &item.block);
            visit::visit_impl_item_fn(self, item);
        }
        fn visit_trait_item_fn(&mut self, item: &'ast syn::TraitItemFn) {
            if let Some(block) = &item.default {
                self.check(&item.attrs, &item.sig, block);
            }
            visit::visit_trait_item_fn(self, item);
        }
    }
    let mut functions = Functions(source, Vec::new());
    functions.visit_file(&source.tree);
    let lines = source.code_lines(1, source.text.lines().count().max(1));
    if lines > FILE_CODE_LINES_MAX {
        let what = format!("{lines} lines of code; {FILE_CODE_LINES_MAX} at most: split the file");
        functions.1.push(source.finding(1, what));
    }
    functions.1
}

/// Each file starts with a header that states its purpose.
fn headers(source: &Source) -> Vec<Finding> {
    let header: String = source
        .text
        .lines()
        .take_while(|line| line.starts_with("//!"))
        .map(|line| line.trim_start_matches("//!"))
        .collect();
    if header.trim().chars().count() < HEADER_CHARS_MIN {
        return vec![source.finding(1, "missing or too short `//!` header: say what the file is for")];
    }
    Vec::new()
}

/// Without the default harness, a function marked `#[test]` is dropped silently.
fn unregistered_tests(source: &Source) -> Vec<Finding> {
    let is_test = |line: &str| ["#[test]", "#[tokio::test"].iter().any(|start| line.trim_start().starts_with(start));
    let is_suite = source.path.starts_with("tests/") && !source.path.starts_with("tests/tidy");
    let lines = source.text.lines().zip(1..).filter(|_| is_suite);
    let what = "this test never runs: mark it `#[apply(concurrent_test!)]`";
    lines.filter(|(line, _)| is_test(line)).map(|(_, number)| source.finding(number, what)).collect()
}

/// Finds ignored tests, placeholder macros, and `unwrap` in product code.
fn leftovers(source: &Source) -> Vec<Finding> {
    let mut findings: Vec<Finding> =
        source.ignored.iter().map(|line| source.finding(*line, "ignored test: fix it or remove it")).collect();
    for mention in &source.mentions {
        let name = mention.segments.last().map_or("", String::as_str);
        if mention.bang && ["todo", "unimplemented", "dbg"].contains(&name) {
            findings.push(source.finding(mention.line, format!("`{name}!` is left over")));
        }
        if mention.after_dot && mention.empty_call && name == "unwrap" && !mention.in_test && source.module().is_some()
        {
            let what = "`unwrap()`: return the error, or `expect` with the reason why it can't be";
            findings.push(source.finding(mention.line, what));
        }
    }
    findings
}

/// Words and paths that no file of the tree may contain. They are concatenated here, so that this file passes.
fn text(path: &str, text: &str) -> Vec<Finding> {
    let words = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X")];
    let machine_paths = ["home", "root", "Users", "work", "farm"].map(|folder| format!("/{folder}/"));
    let mut findings = Vec::new();
    for (line, number) in text.lines().zip(1..) {
        let mut found = |what: String| findings.push(Finding { file: path.to_owned(), line: number, what });
        let mut of_line = line.split(|c: char| !c.is_alphanumeric());
        if let Some(word) = of_line.find(|word| words.contains(word)) {
            found(format!("\"{word}\": do it, or file an issue"));
        }
        for machine_path in &machine_paths {
            let starts_here = |at: usize| {
                let before = line[..at].chars().next_back();
                before.is_none_or(|c| !c.is_alphanumeric() && !['.', '}', '-', '_', '*', '~'].contains(&c))
            };
            if line.match_indices(machine_path.as_str()).any(|(at, _)| starts_here(at)) {
                found(format!("\"{machine_path}…\" is a path of one machine"));
            }
        }
    }
    findings
}

/// Relative links in Markdown lead to a file.
fn links(root: &Path, path: &str, text: &str) -> Vec<Finding> {
    let folder = root.join(path).parent().map(Path::to_path_buf).unwrap_or_default();
    let mut findings = Vec::new();
    for (line, number) in text.lines().zip(1..) {
        for target in line.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next()) {
            if !target.is_empty() && !target.contains("://") && !folder.join(target).exists() {
                findings.push(Finding { file: path.to_owned(), line: number, what: format!("dead link to {target}") });
            }
        }
    }
    findings
}

/// Every file below `folder` except build output, as paths from `root`.
fn files_below(root: &Path, folder: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut open = vec![root.join(folder)];
    while let Some(path) = open.pop() {
        if path.is_dir() {
            let entries = fs::read_dir(&path).unwrap_or_else(|error| panic!("can't list {}: {error}", path.display()));
            open.extend(entries.map(|entry| entry.unwrap().path()).filter(|path| !path.ends_with("target")));
        } else if path.is_file() {
            found.push(path.strip_prefix(root).unwrap().to_path_buf());
        }
    }
    found.sort();
    found
}

/// The repository's root. The package in `scripts/tools/tidy` also builds this file.
fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().find(|dir| dir.join("tests/tidy.rs").exists()).unwrap()
}

/// Path and contents of every text file of the tree; binary fixtures are skipped.
fn texts() -> Vec<(String, String)> {
    // In a second work tree `.git` is a file with the path of the first one.
    let of_the_tree = |path: &PathBuf| path.is_file() && !path.ends_with(".git");
    let top = fs::read_dir(root()).unwrap().map(|entry| entry.unwrap().path()).filter(of_the_tree);
    let mut paths: Vec<PathBuf> = top.map(|path| path.strip_prefix(root()).unwrap().to_path_buf()).collect();
    paths.extend(["src", "tests", "scripts", "docs", ".ci"].iter().flat_map(|folder| files_below(root(), folder)));
    let read = |path: PathBuf| Some((path.to_str()?.replace('\\', "/"), fs::read_to_string(root().join(&path)).ok()?));
    paths.into_iter().filter_map(read).collect()
}

/// The package's own Rust files, without generated code.
fn sources() -> Vec<Source> {
    let is_own = |path: &str| {
        path.ends_with(".rs")
            && !path.starts_with("src/etcd_proto/generated/")
            && (path.starts_with("src/") || path.starts_with("tests/"))
    };
    let sources: Vec<Source> =
        texts().iter().filter(|(path, _)| is_own(path)).map(|(path, text)| Source::new(path, text)).collect();
    assert!(sources.len() > 10, "the source tree was not found");
    sources
}

/// Runs `check` on the thread that holds the parsed sources. Parsing takes seconds, and syntax trees are not `Send`.
fn with_sources<T: Send + 'static>(check: impl FnOnce(&[Source]) -> T + Send + 'static) -> T {
    type Job = Box<dyn FnOnce(&[Source]) + Send>;
    static JOBS: LazyLock<mpsc::Sender<Job>> = LazyLock::new(|| {
        let (sender, jobs) = mpsc::channel::<Job>();
        std::thread::spawn(move || {
            let sources = sources();
            jobs.into_iter().for_each(|job| job(&sources));
        });
        sender
    });
    let (sender, result) = mpsc::channel();
    let _ = JOBS.send(Box::new(move |sources| drop(sender.send(check(sources)))));
    result.recv().expect("parsing or a rule has panicked; see the first failure")
}

fn assert_holds(rule: fn(&Source) -> Vec<Finding>) {
    assert_clean(with_sources(move |sources| sources.iter().flat_map(rule).collect::<Vec<_>>()));
}

fn assert_clean(findings: impl IntoIterator<Item = Finding>) {
    let findings: Vec<String> = findings.into_iter().map(|finding| finding.to_string()).collect();
    assert!(findings.is_empty(), "{} findings:\n{}", findings.len(), findings.join("\n"));
}

#[test]
fn modules_import_only_from_lower_layers() {
    assert_holds(layers);
}

#[test]
fn a_dependency_restricted_to_one_module_is_not_used_in_other_modules() {
    assert_holds(crates);
}

#[test]
fn the_http_front_end_never_uses_the_node() {
    assert_holds(front_ends);
}

#[test]
fn the_state_machine_uses_no_source_of_nondeterminism() {
    assert_holds(determinism);
}

#[test]
fn the_state_machine_matches_operations_exhaustively() {
    assert_holds(exhaustiveness);
}

#[test]
fn files_and_functions_are_short_and_tests_are_named_for_a_behaviour() {
    assert_holds(sizes_and_names);
}

#[test]
fn every_file_starts_with_a_header() {
    assert_holds(headers);
}

#[test]
fn every_process_test_is_registered_with_its_harness() {
    assert_holds(unregistered_tests);
}

#[test]
fn there_are_no_placeholders_or_machine_paths() {
    assert_holds(leftovers);
    assert_clean(texts().iter().flat_map(|(path, contents)| text(path, contents)));
}

#[test]
fn relative_links_point_to_existing_files() {
    let documents = texts().into_iter().filter(|(path, _)| path.ends_with(".md"));
    assert_clean(documents.flat_map(|(path, contents)| links(root(), &path, &contents)));
}

#[test]
fn the_tests_named_for_published_vulnerabilities_exist() {
    let texts = texts();
    let (_, page) =
        texts.iter().find(|(path, _)| path == "docs/internals/testing.md").expect("there is a page on testing");
    let section = page.split("\n## ").find(|section| section.starts_with("Vulnerabilities")).unwrap();
    let is_test = |word: &&str| {
        !word.starts_with("quorate_")
            && word.matches('_').count() > 3
            && word.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
    };
    let named: Vec<&str> = section.split('`').skip(1).step_by(2).filter(is_test).collect();
    assert!(named.len() > 10, "the page names its tests otherwise");
    let is_there =
        |name: &&str| texts.iter().any(|(path, text)| path.ends_with(".rs") && text.contains(&format!("fn {name}(")));
    assert_eq!(named.into_iter().find(|name| !is_there(name)), None);
}

#[test]
fn the_repository_root_contains_only_allowlisted_entries() {
    let names = fs::read_dir(root()).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let unlisted: Vec<String> =
        names.filter(|name| !name.starts_with('.') && !TOP_LEVEL.contains(&name.as_str())).collect();
    assert!(unlisted.is_empty(), "not listed in tests/tidy.rs: {unlisted:?}");
}

/// Cargo does not look for tests by itself here.
#[test]
fn every_suite_is_part_of_the_test_program() {
    for entry in fs::read_dir(root().join("tests")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        let is_other = name.starts_with('.') || ["fixtures", "sim_alone", "suites", "tidy"].contains(&name);
        assert!(
            is_other || include_str!("suites.rs").contains(&format!("mod {name};")),
            "tests/suites.rs lacks {name}"
        );
    }
}

/// `cargo install --git` searches every package of a checkout, and fails if more than one has binaries.
#[test]
fn only_one_package_has_binaries() {
    let has_programs = |text: &str| !text.contains("\nautobins = false") || text.contains("\n[[bin]]");
    let manifests = texts().into_iter().filter(|(path, _)| path.ends_with("Cargo.toml"));
    let found: Vec<String> = manifests.filter(|(_, text)| has_programs(text)).map(|(path, _)| path).collect();
    assert_eq!(found, ["Cargo.toml"]);
}

#[test]
fn every_test_target_has_a_path_so_that_the_image_builds_without_tests() {
    let manifest: toml::Table = include_str!("../Cargo.toml").parse().unwrap();
    for target in manifest["test"].as_array().unwrap() {
        assert!(target.get("path").is_some(), "{target:?}");
    }
}

/// The rules on deliberate violations: each must find exactly the lines it should, and nothing in what is allowed.
mod violations {
    use super::*;

    /// Asserts the lines that a rule reports.
    fn check(rule: fn(&Source) -> Vec<Finding>, path: &str, code: &str, lines: &[usize]) {
        let found: Vec<usize> = rule(&Source::new(path, code)).iter().map(|finding| finding.line).collect();
        assert_eq!(found, lines, "in {path}:\n{code}");
    }

    #[test]
    fn a_layering_violation_is_detected_in_every_form_of_import_path() {
        check(layers, "src/state/apply.rs", "use crate::types::Key;\nuse crate::raft::RaftNode;", &[2]);
        check(layers, "src/state/apply.rs", "use crate::{types::Key,\n node::{self, Node}};", &[2, 2]);
        check(layers, "src/state/apply.rs", "fn f() {\n let _ = crate::clock::now();\n}", &[2]);
        check(layers, "src/state/apply.rs", "fn f() {\n g!(1, crate::clock::now());\n}", &[2]);
        check(layers, "src/state/apply.rs", "use super::view::View;\nuse super::super::api::router;", &[2]);
        check(layers, "src/state/mod.rs", "use super::types::Key;\nuse super::client::Client;", &[2]);
        check(layers, "src/state/mod.rs", "mod tests {\n use super::view;\n use super::super::cli;\n}", &[3]);
        check(layers, "src/client/mod.rs", "use crate::wire::Record;\nuse crate::api::router;", &[2]);
        check(layers, "src/state/apply/tests.rs", "use crate::clock;\nuse crate::raft::RaftNode;", &[2]);
        check(layers, "src/shed/mod.rs", "", &[1]);
        check(layers, "src/cli/server/serve.rs", "use crate::raft::RaftNode; // crate::everything", &[]);
        check(layers, "src/types/key.rs", "/// Like [`crate::raft::RaftNode`].\nstruct A; // crate::raft", &[]);
    }

    #[test]
    fn a_restricted_dependency_used_outside_its_module_is_detected() {
        check(crates, "src/raft/log.rs", "use openraft::Raft;\nuse sled::Db;", &[2]);
        check(crates, "src/node/mod.rs", "use openraft;\nfn f(r: openraft::Raft<C>) {}", &[1, 2]);
        check(crates, "src/node/mod.rs", "use tokio_util::sync::X;\nuse tokio_util::{codec::Y, io::Z};", &[2]);
        check(crates, "src/state/mod.rs", "#[derive(clap::Parser)]\nstruct A;", &[1]);
        check(crates, "src/raft/log.rs", "use crate::storage::sled::Engine;\nuse crate::{storage::{sled::X}};", &[]);
        check(crates, "src/raft/log.rs", "fn f(s: S) { s.sled.flush(); let sled = 1; }", &[]);
        check(crates, "tests/storage.rs", "use sled::Db;", &[]);
    }

    #[test]
    fn a_front_end_that_uses_the_node_is_detected() {
        let code = "use crate::node::{ReadError,\n Node as N};\nfn f(api: &Api) {\n api.service().node().users();\n}";
        check(front_ends, "src/api/admin/users.rs", code, &[2, 4]);
        check(front_ends, "src/api/admin/users.rs", "struct A {\n a: crate::node::Node,\n}", &[2]);
        check(front_ends, "src/api/admin/users.rs", "use crate::node::NodeStatus;\nfn f(a: A) { a.node.get(); }", &[]);
        check(front_ends, "src/service/users.rs", code, &[]);
    }

    #[test]
    fn nondeterminism_is_reported_only_in_the_state_module() {
        let code = "use std::collections::{BTreeMap, HashMap};\nasync fn f() -> f64 {\n g().await\n}\nconst A: u8 = 1.5 as u8;";
        check(determinism, "src/state/apply.rs", code, &[1, 2, 2, 3, 5]);
        check(determinism, "src/state/apply.rs", "use std::time::Duration;\nuse std::env;", &[1, 2]);
        check(determinism, "src/raft/log.rs", code, &[]);
        check(determinism, "src/state/apply.rs", "// HashMap\nconst A: &str = \"f64 1.5\";\nfn f() { a[1..2]; }", &[]);
        check(determinism, "src/state/apply.rs", "#[cfg(test)]\nmod tests {\n use std::time::Instant;\n}", &[]);
        check(determinism, "src/state/apply/tests.rs", "use std::time::Instant;", &[]);
    }

    #[test]
    fn a_wildcard_match_arm_over_operations_is_detected() {
        let code = "fn f() { match op {\n Operation::Txn(t) => 1,\n _ => 2,\n} }";
        check(exhaustiveness, "src/state/apply.rs", code, &[3]);
        check(exhaustiveness, "src/state/apply.rs", &code.replace("_ =>", "other =>"), &[3]);
        check(exhaustiveness, "src/state/apply.rs", &code.replace("_ =>", "Operation::Lease =>"), &[]);
        check(exhaustiveness, "src/state/apply.rs", &code.replace("Operation::Txn", "Some"), &[]);
        check(exhaustiveness, "src/api/keys/kv.rs", code, &[]);
    }

    #[test]
    fn long_files_and_functions_are_detected_and_tests_are_not_counted() {
        let body = "    call();\n".repeat(FUNCTION_CODE_LINES_MAX - 1);
        check(sizes_and_names, "src/raft/a.rs", &format!("\nfn f() {{\n{body}}}\n"), &[2]);
        check(sizes_and_names, "src/raft/a.rs", &format!("impl A {{\nfn f() {{\n{body}}}\n}}\n"), &[2]);
        let commented = format!("fn f() {{\n    // why\n\n{}}}\n", &body[12..]);
        check(sizes_and_names, "src/raft/a.rs", &commented, &[]);
        check(sizes_and_names, "src/raft/a.rs", &format!("#[cfg(test)]\nmod tests {{\nfn f() {{\n{body}}}\n}}\n"), &[]);
        let items = "const A: u8 = 1;\n".repeat(FILE_CODE_LINES_MAX);
        check(sizes_and_names, "src/raft/a.rs", &items, &[]);
        check(sizes_and_names, "src/raft/a.rs", &format!("{items}const B: u8 = 1;\n"), &[1]);
        check(sizes_and_names, "tests/a.rs", "#[test]\nfn test_it() {}\n#[tokio::test]\nasync fn test_b() {}", &[2, 4]);
    }

    #[test]
    fn a_missing_header_is_detected() {
        check(headers, "src/raft/a.rs", "use a;", &[1]);
        check(headers, "src/raft/a.rs", "//! raft", &[1]);
        check(
            headers,
            "src/raft/a.rs",
            "//! The log.\n//!\n//! Guarantees: an entry that was flushed is there after a crash.",
            &[],
        );
    }

    #[test]
    fn an_unregistered_process_test_is_detected() {
        let code = "#[tokio::test]\nasync fn f() {}\n#[apply(concurrent_test!)]\nasync fn g() {}\n#[test]\nfn h() {}";
        check(unregistered_tests, "tests/cluster_process/a.rs", code, &[1, 5]);
        check(unregistered_tests, "tests/tidy/a.rs", code, &[]);
    }

    #[test]
    fn placeholder_and_debug_macros_ignored_tests_and_unwraps_outside_tests_are_detected() {
        check(leftovers, "src/raft/a.rs", "fn f() {\n todo!()\n}\nfn g() { std::dbg!(1); a != b; }", &[2, 4]);
        check(leftovers, "tests/a.rs", "#[test]\n#[ignore = \"slow\"]\nfn f() {}", &[2]);
        check(leftovers, "src/raft/a.rs", "fn f() {\n a.unwrap();\n b.unwrap_or(1);\n}", &[2]);
        check(leftovers, "src/raft/a.rs", "#[cfg(test)]\nmod tests {\n fn f() { a.unwrap(); }\n}", &[]);
    }

    #[test]
    fn placeholder_comments_machine_specific_paths_and_dead_links_are_detected() {
        let count = |line: &str| text("docs/a.md", line).len();
        assert_eq!(count(concat!("// TO", "DO later")), 1);
        assert_eq!(count(concat!("see /ho", "me/someone/x and `/ro", "ot/.cargo`")), 2);
        assert_eq!(count("all to do with client/work/x, ~/work/y and https://a.b/c"), 0);
        assert_eq!(links(root(), "docs/a.md", "[a](../Cargo.toml#x) [b](https://a.b/c) [c](#d)").len(), 0);
        assert_eq!(links(root(), "docs/a.md", "[a](nowhere.md)").len(), 1);
    }
}
