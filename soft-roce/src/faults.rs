//! Injects host and network faults while a command runs, for
//! `quorate-soft-roce run --fault 'SECONDS FAULT'`.

use anyhow::{Result, anyhow, bail};
use quorate_soft_roce::{Fault, Lab, Traffic};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// A fault, and how long after the command starts it is injected.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Planned {
    at: Duration,
    text: String,
    action: Action,
}

/// A fault.
#[derive(Clone, PartialEq, Debug)]
enum Action {
    Kill(u16),
    Restart(u16),
    Pause(u16),
    Resume(u16),
    Interface(u16, bool),
    Device(u16, bool),
    /// Arguments of tc-netem(8), or `None` to remove the rule.
    Netem(u16, Option<String>),
    /// Source and target host, and whether only RDMA traffic is cut.
    Cut(u16, u16, bool),
    Loss(u16, u16, f64),
    FailPair(u16, u16),
    Heal,
}

/// List of all faults, for error messages.
pub(crate) const VERBS: &str = "kill H, restart H, pause H, resume H, interface-down H, interface-up H, device-down H, \
     device-up H, netem H ARGUMENTS (none removes the rule), cut FROM TO, cut-rdma FROM TO, loss \
     FROM TO SHARE, fail-pair FROM TO, heal. H, FROM and TO are host numbers, and SHARE is \
     between 0 and 1";

/// Parses `SECONDS FAULT`.
pub(crate) fn planned(text: &str) -> Result<Planned> {
    let wrong = || {
        anyhow!("invalid fault {text:?}: expected a time in seconds, followed by one of: {VERBS}")
    };

    let mut words = text.split_whitespace();
    let at = words.next().and_then(|word| word.parse().ok()).ok_or_else(wrong)?;
    let at = Duration::try_from_secs_f64(at).map_err(|_| wrong())?;
    let verb = words.next().ok_or_else(wrong)?;
    let mut host = || words.next().and_then(|word| word.parse().ok()).ok_or_else(wrong);

    let action = match verb {
        "kill" => Action::Kill(host()?),
        "restart" => Action::Restart(host()?),
        "pause" => Action::Pause(host()?),
        "resume" => Action::Resume(host()?),
        "interface-down" => Action::Interface(host()?, false),
        "interface-up" => Action::Interface(host()?, true),
        "device-down" => Action::Device(host()?, false),
        "device-up" => Action::Device(host()?, true),
        "netem" => {
            let host = host()?;
            let rest = words.by_ref().collect::<Vec<_>>().join(" ");
            Action::Netem(host, Some(rest).filter(|rest| !rest.is_empty()))
        }
        "cut" => Action::Cut(host()?, host()?, false),
        "cut-rdma" => Action::Cut(host()?, host()?, true),
        "loss" => {
            let from = host()?;
            let to = host()?;
            let share = words.next().and_then(|word| word.parse().ok());
            let share = share.filter(|share| (0.0..=1.0).contains(share)).ok_or_else(wrong)?;
            Action::Loss(from, to, share)
        }
        "fail-pair" => Action::FailPair(host()?, host()?),
        "heal" => Action::Heal,
        _ => return Err(wrong()),
    };

    if words.next().is_some() {
        return Err(wrong());
    }
    Ok(Planned { at, text: text.to_owned(), action })
}

impl Planned {
    fn hosts(&self) -> Vec<u16> {
        match &self.action {
            Action::Kill(host)
            | Action::Restart(host)
            | Action::Pause(host)
            | Action::Resume(host)
            | Action::Interface(host, _)
            | Action::Device(host, _)
            | Action::Netem(host, _) => vec![*host],
            Action::Cut(from, to, _) | Action::Loss(from, to, _) | Action::FailPair(from, to) => {
                vec![*from, *to]
            }
            Action::Heal => Vec::new(),
        }
    }
}

/// The scheduled faults.
#[derive(Debug)]
pub(crate) struct Plan {
    coming: VecDeque<Planned>,
    begin: Instant,
}

/// A host being powered off or on, which the caller has to react to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Power {
    Cut(u16),
    Back(u16),
}

impl Plan {
    /// Starts the schedule now.
    pub(crate) fn new(faults: &[Planned], hosts: u16) -> Result<Self> {
        let mut sorted = faults.to_vec();
        sorted.sort_by_key(|planned| planned.at);
        for planned in &sorted {
            if planned.hosts().iter().any(|host| *host == 0 || *host > hosts) {
                bail!(
                    "the fault {:?} refers to a host that does not exist: valid hosts are 1 to \
                     {hosts}",
                    planned.text
                );
            }

            let network = matches!(
                planned.action,
                Action::Cut(..) | Action::Loss(..) | Action::FailPair(..) | Action::Heal
            );
            if network && hosts == 1 {
                bail!(
                    "the fault {:?} needs a network between hosts. Pass --hosts 2 or more",
                    planned.text
                );
            }
        }
        Ok(Self { coming: sorted.into(), begin: Instant::now() })
    }

    /// Injects the next fault that is due.
    pub(crate) fn inject_next(&mut self, lab: &Lab, log: impl Fn(&str)) -> Result<Option<Power>> {
        let due = |planned: &Planned| planned.at <= self.begin.elapsed();
        if !self.coming.front().is_some_and(due) {
            return Ok(None);
        }
        let Some(planned) = self.coming.pop_front() else { return Ok(None) };
        log(&planned.text);

        let mut power = None;
        match planned.action {
            Action::Kill(host) => {
                lab.host(host).kill();
                power = Some(Power::Cut(host));
            }
            Action::Restart(host) => {
                lab.restart(host)?;
                power = Some(Power::Back(host));
            }
            Action::Pause(host) => lab.host(host).pause()?,
            Action::Resume(host) => lab.host(host).resume()?,
            Action::Interface(host, up) => lab.host(host).interface(up)?,
            Action::Device(host, present) => lab.host(host).device(present)?,
            Action::Netem(host, arguments) => lab.host(host).netem(arguments.as_deref())?,
            Action::Cut(from, to, rdma) => {
                let traffic = if rdma { Traffic::Rdma } else { Traffic::All };
                lab.network().set(from, to, traffic, Fault { cut: true, ..Fault::default() });
            }
            Action::Loss(from, to, loss) => {
                let fault = Fault { loss, ..Fault::default() };
                lab.network().set(from, to, Traffic::All, fault);
            }
            Action::FailPair(from, to) => lab.network().fail_pair(from, to),
            Action::Heal => lab.network().heal(),
        }
        Ok(power)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsing_of_faults() {
        let action = |text: &str| planned(text).unwrap().action;
        assert_eq!(planned("2.5 heal").unwrap().at, Duration::from_millis(2500));
        assert_eq!(action("0 interface-down 3"), Action::Interface(3, false));
        assert_eq!(action("1 cut-rdma 1 2"), Action::Cut(1, 2, true));
        assert_eq!(action("1 loss 2 1 0.25"), Action::Loss(2, 1, 0.25));
        assert_eq!(
            action("1 netem 1 delay 5ms loss 1%"),
            Action::Netem(1, Some("delay 5ms loss 1%".into()))
        );
        assert_eq!(action("9 netem 1"), Action::Netem(1, None));

        for wrong in
            ["", "1", "kill 1", "1 kil 1", "1 kill", "1 kill 1 2", "-1 heal", "1 loss 1 2 3"]
        {
            let error = planned(wrong).unwrap_err();
            assert!(error.to_string().contains("fail-pair FROM TO"), "{wrong}: {error}");
        }
    }

    #[test]
    fn faults_of_unknown_hosts_are_rejected() {
        let plan = |text: &str, hosts| Plan::new(&[planned(text).unwrap()], hosts);
        assert!(plan("1 kill 3", 3).is_ok());
        assert!(plan("1 kill 4", 3).unwrap_err().to_string().contains("valid hosts are 1 to 3"));
        assert!(plan("1 heal", 1).unwrap_err().to_string().contains("--hosts 2"));

        let mut two =
            Plan::new(&[planned("9 heal").unwrap(), planned("3 kill 1").unwrap()], 2).unwrap();
        assert_eq!(two.coming.pop_front().unwrap().action, Action::Kill(1), "not sorted by time");
    }
}
