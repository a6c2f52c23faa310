//! The sandbox ("site") of a scene. Each machine of the manual becomes a loopback address and a temporary folder.
//!
//! A block is rejected if it still has an absolute path or an outside host after the replacements. A scene inherits only
//! `PATH`, and its processes are killed when the test ends. `stage.sh` has the fake `systemctl`.

use std::fs::{self, File};
use std::io::Write as _;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use rustix::process::{Pid, Signal, kill_process_group};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use serde_json::json;

use crate::fake::{self, Reaction, Server};
use crate::manual::pages::{self, Block, root};

/// A scene that prints nothing for this long hangs. Its total time depends on how busy the machine is.
const SILENCE_MAX: Duration = Duration::from_mins(2);

/// Replacements for the names in the manual, applied in this order. Machine N is 127.0.7.N. `stage.sh` and the scenes
/// set the variables.
const NAMES: &[(&str, &str)] = &[
    ("127.0.0.1", "${HOST}"),
    ("0.0.0.0", "${HOST}"),
    ("n1.example", "127.0.7.1"),
    ("n2.example", "127.0.7.2"),
    ("n3.example", "127.0.7.3"),
    ("id.example", "127.0.7.99"),
    ("10.0.0.", "127.0.7."),
    ("10.0.1.", "127.0.7.10"),
    ("10.1.0.", "127.0.7.1"),
    ("10.2.0.", "127.0.7.2"),
    ("etcd.example:2379", "127.0.7.11:7480"),
    ("https://hooks.example", "${WEBHOOK}"),
    ("/var/lib/", "${DISK}/lib/"),
    ("/etc/", "${DISK}/config/"),
    ("s3://bucket/prefix", "file://${SITE}/bucket"),
    ("s3://example-witness/prod", "file://${SITE}/bucket/first"),
    ("s3://other-bucket/prod", "file://${SITE}/bucket/second"),
    // The S3 bucket is replaced by a local folder, which takes no region option.
    (" --store-option region=eu-west-1", ""),
    (" options.aws_region=eu-central-1", ""),
    ("age1...", "${RECIPIENT}"),
    ("URL,URL,URL", "${QUORATE_ENDPOINT}"),
    ("--duration 60s", "--duration 2s"),
    (" …", " ${REST}"),
];

/// The manual's broker ports (nothing listens there), client ports and peer ports. 4222 is replaced first, because a
/// substituted port may begin with those digits.
const PORTS: [[&str; 2]; 3] = [[":4222", ":9092"], [":7480", ":7580"], [":7481", ":7581"]];

/// The first word of a block that names a path or host outside the sandbox.
pub(crate) fn foreign(block: &str) -> Option<&str> {
    let is_ours = |host: &str| host.starts_with("127.0.7.") || host.starts_with('$');
    let is_host = |part: &str| part.ends_with(".example") || part == "localhost" || part.parse::<Ipv4Addr>().is_ok();
    let commands = block.lines().filter_map(|line| line.split("# ").next());
    commands.flat_map(|line| line.split([' ', '\'', '"', '=', ',', '<', '>', '(', ')', ';'])).find(|word| {
        let leaves = match word.split_once("://") {
            Some((_, host)) => !is_ours(host),
            None => word.split(':').any(|part| part.starts_with('/')) && *word != "/dev/null",
        };
        leaves || word.split([':', '/', '@']).any(|part| is_host(part) && !is_ours(part))
    })
}

/// The text of a scene. A line `include NAME` stands for the text of that scene or part.
pub(crate) fn scene(name: &str) -> String {
    let text = fs::read_to_string(root().join(format!("tests/manual/scenes/{name}.sh"))).unwrap();
    text.lines().map(|line| line.strip_prefix("include ").map_or_else(|| format!("{line}\n"), scene)).collect()
}

/// The block that a line `printed PAGE 'WORDS'` of a scene runs, and what follows on that line.
pub(crate) fn printed(line: &str) -> Option<(Block, &str)> {
    let (page, rest) = line.trim_start().strip_prefix("printed ")?.split_once(" '")?;
    let (words, rest) = rest.split_once('\'')?;
    Some((pages::find(page, words), rest))
}

/// Fakes a webhook that appends signed deliveries to the file `hooked`.
fn fake_webhook(site: &Path) -> Server {
    let hooked = File::create(site.join("hooked")).unwrap();
    Server::start(move |_, request| match request.target.as_str() {
        "/quorate" if request.header("webhook-signature").is_some() => {
            (&hooked).write_all(&request.body).unwrap();
            fake::json(200, "{}")
        }
        _ => Reaction::HangUp,
    })
}

/// Writes `jwks.json` as an identity provider would, and returns a JWT for the user ada.
fn issue_jwt(site: &Path) -> String {
    let key = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).unwrap();
    let keys = json!({ "keys": [{ "kty": "OKP", "crv": "Ed25519", "x": URL_SAFE_NO_PAD.encode(key.public_key()) }] });
    fs::write(site.join("jwks.json"), keys.to_string()).unwrap();
    let claims = json!({ "sub": "ada", "realm_access": { "roles": ["billing"] }, "iss": "https://127.0.7.99", "aud": "quorate", "exp": u32::MAX });
    let signed = [json!({ "alg": "EdDSA" }), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    format!("{signed}.{}", URL_SAFE_NO_PAD.encode(key.sign(signed.as_bytes())))
}

/// A pseudo-terminal for confirmation prompts. Returns the end to type into, and the end that commands read.
fn terminal() -> (File, File) {
    let keyboard = File::from(openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap());
    grantpt(&keyboard).unwrap();
    unlockpt(&keyboard).unwrap();
    let path = ptsname(&keyboard, Vec::new()).unwrap().into_string().unwrap();
    (keyboard, File::options().read(true).custom_flags(libc::O_NOCTTY).open(path).unwrap())
}

/// Writes `scene.sh`, and a file in `blocks/` for each block that it runs.
fn write_scene(name: &str, site: &Path, ports: &[TcpListener; 3]) {
    let mapped = |text: &str| {
        let mut text = NAMES.iter().fold(text.to_owned(), |text, (name, here)| text.replace(name, here));
        for (printed, held) in PORTS.iter().zip(ports) {
            let port = format!(":{}", held.local_addr().unwrap().port());
            text = printed.iter().fold(text, |text, printed| text.replace(printed, &port));
        }
        text
    };
    fs::create_dir(site.join("blocks")).unwrap();
    let mut script = fs::read_to_string(root().join("tests/manual/stage.sh")).unwrap();
    for (line, number) in scene(name).lines().zip(1..) {
        let Some((block, rest)) = printed(line) else {
            script += &format!("{line}\n");
            continue;
        };
        let text = mapped(&block.text);
        assert_eq!(foreign(&text), None, "NAMES has no replacement for this word: {block:#?}");
        fs::write(site.join(format!("blocks/{number}")), text + "\n").unwrap();
        script += &format!("printed {number}{rest}\n");
    }
    fs::write(site.join("scene.sh"), mapped(&script)).unwrap();
}

/// Waits until a scene ends, or its transcript stops growing.
fn wait_while_printing(mut bash: Child, transcript: &Path) -> Option<ExitStatus> {
    let (sender, ended) = mpsc::sync_channel(1);
    thread::spawn(move || sender.send(bash.wait().unwrap()));
    let printed_bytes = || fs::metadata(transcript).unwrap().len();
    loop {
        let before = printed_bytes();
        let status = ended.recv_timeout(SILENCE_MAX).ok();
        if status.is_some() || printed_bytes() == before {
            return status;
        }
    }
}

/// Prints the end of the running block's output and of each machine's log, which a killed scene can't do itself.
fn print_last_lines(site: &Path) {
    let journals = fs::read_dir(site).unwrap().map(|entry| entry.unwrap().path().join("journal"));
    for file in journals.chain([site.join("block.out")]) {
        let Ok(text) = fs::read_to_string(&file) else { continue };
        let lines: Vec<_> = text.lines().collect();
        println!("==> {}\n{}", file.display(), lines[lines.len().saturating_sub(12)..].join("\n"));
    }
}

/// Runs a scene, which must succeed and must run each block that it names.
pub(crate) fn play(name: &str) {
    let folder = tempfile::tempdir().unwrap();
    let site = folder.path();
    // Holding a port keeps other scenes from choosing it, and other processes from binding it on all interfaces.
    let ports = PORTS.map(|_| TcpListener::bind("127.0.0.1:0").unwrap());
    write_scene(name, site, &ports);
    let program = Path::new(env!("CARGO_BIN_EXE_quorate")).parent().unwrap();
    let (webhook, (keyboard, input)) = (fake_webhook(site), terminal());
    let transcript = site.join("transcript");
    let bash = Command::new("bash")
        .args(["-eu", "scene.sh"])
        .env_clear()
        .env("PATH", format!("{}:{}", program.display(), std::env::var("PATH").unwrap_or_default()))
        .envs([("SITE", site), ("HOME", site), ("TMPDIR", site), ("REPOSITORY", root())])
        .envs([("WEBHOOK", webhook.url.clone()), ("JWT", issue_jwt(site))])
        .current_dir(site)
        .stdin(input)
        .stdout(keyboard)
        .stderr(File::create(&transcript).unwrap())
        .process_group(0)
        .spawn()
        .expect("bash is installed");
    let group = Pid::from_child(&bash);
    let status = wait_while_printing(bash, &transcript);
    // This fails if all processes have already exited, which is the usual case.
    let _ = kill_process_group(group, Signal::KILL);
    println!("{}", String::from_utf8_lossy(&fs::read(transcript).unwrap()));
    let Some(status) = status else {
        print_last_lines(site);
        panic!("{name}.sh printed nothing for {SILENCE_MAX:?}");
    };
    assert!(status.success(), "{name}.sh: {status}");
    let left: Vec<_> = fs::read_dir(site.join("blocks")).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert!(left.is_empty(), "{name}.sh skipped the blocks on lines {left:?}");
}
