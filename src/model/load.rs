//! A node's memory and disk usage, which it shares by gossip and which is never stored.
//!
//! The text has words separated by spaces: the total and the available memory, the number of the
//! [`DiskState`], and then `SERVICE:LARGEST:SETTLED:STARTING` for each service. Sizes are in MiB. A
//! reader ignores the words and fields that a later release appends.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use skep_base::id::ServiceId;

/// Maximum number of services in a load. A node leaves out those with the smallest tasks.
pub const SERVICES_MAX: usize = 200;

/// A smaller change of a size rarely changes where a task fits.
const NOTICEABLE_MIB: u32 = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeLoad {
    pub total_mib: u32,
    /// The memory that new tasks can use without swapping.
    pub available_mib: u32,
    pub disk: DiskState,
    pub services: BTreeMap<ServiceId, ServiceLoad>,
}

/// The state of a node's data root. A reader takes a number that it does not know for `Full`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DiskState {
    #[default]
    Usable = 0,
    /// It has too little space to prepare a task.
    Full = 1,
    /// It is read-only or on an overlay.
    Unusable = 2,
}

/// The memory that a service's tasks use on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServiceLoad {
    /// The memory of the largest task; 0 if all tasks have only just started.
    pub largest_mib: u32,
    /// The number of tasks that have run long enough to have reached their usual size.
    pub settled: u32,
    /// What the other tasks use together.
    pub starting_mib: u32,
}

impl NodeLoad {
    /// The memory in use, in tenths of the total.
    #[must_use]
    pub fn used_tenths(&self) -> u8 {
        let used = u64::from(self.total_mib.saturating_sub(self.available_mib));
        let tenths = (used * 10).checked_div(self.total_mib.into()).unwrap_or(0);
        u8::try_from(tenths).unwrap_or(10)
    }

    /// Whether both differ too little to be worth a message on a metered link.
    #[must_use]
    pub fn resembles(&self, other: &Self) -> bool {
        let is_near = |a: u32, b: u32| a.abs_diff(b) <= (a / 8).max(NOTICEABLE_MIB);
        let is_similar = |(id, load): (&ServiceId, &ServiceLoad)| {
            other.services.get(id).is_some_and(|it| {
                it.settled == load.settled
                    && is_near(it.largest_mib, load.largest_mib)
                    && is_near(it.starting_mib, load.starting_mib)
            })
        };
        self.disk == other.disk
            && is_near(self.available_mib, other.available_mib)
            && self.services.len() == other.services.len()
            && self.services.iter().all(is_similar)
    }
}

impl fmt::Display for NodeLoad {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.total_mib, self.available_mib, self.disk as u8)?;
        self.services.iter().try_for_each(|(id, it)| {
            write!(f, " {id}:{}:{}:{}", it.largest_mib, it.settled, it.starting_mib)
        })
    }
}

/// The text does not begin with three numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidLoad;

impl FromStr for NodeLoad {
    type Err = InvalidLoad;

    fn from_str(text: &str) -> Result<Self, InvalidLoad> {
        let mut words = text.split(' ');
        let mut number = || words.next().and_then(|it| it.parse::<u32>().ok()).ok_or(InvalidLoad);
        let (total_mib, available_mib) = (number()?, number()?);
        let disk = match number()? {
            0 => DiskState::Usable,
            2 => DiskState::Unusable,
            _ => DiskState::Full,
        };
        let services = words.filter_map(parse_service).take(SERVICES_MAX).collect();
        Ok(Self { total_mib, available_mib, disk, services })
    }
}

fn parse_service(word: &str) -> Option<(ServiceId, ServiceLoad)> {
    let mut fields = word.split(':');
    let id = fields.next()?.parse().ok()?;
    let mut number = || fields.next()?.parse().ok();
    Some((id, ServiceLoad { largest_mib: number()?, settled: number()?, starting_mib: number()? }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_noticeable_change_ends_the_resemblance() {
        let parse =
            |text: &str| text.replace('S', &ServiceId::new(1).to_string()).parse::<NodeLoad>();
        let load = parse("1000 400 0 S:80:1:0").unwrap();
        for (text, resembles) in [
            ("1000 360 0 S:88:1:0", true),
            ("1000 300 0 S:80:1:0", false),
            ("1000 400 1 S:80:1:0", false),
            ("1000 400 0 S:99:1:0", false),
            ("1000 400 0 S:80:2:0", false),
            ("1000 400 0", false),
        ] {
            assert_eq!(load.resembles(&parse(text).unwrap()), resembles, "{text}");
        }
    }

    #[test]
    fn the_text_is_stable_and_can_be_extended() {
        let service = ServiceLoad { largest_mib: 80, settled: 2, starting_mib: 5 };
        let services = [(ServiceId::new(35), service)].into();
        let load =
            NodeLoad { total_mib: 1_000, available_mib: 250, disk: DiskState::Full, services };
        let text = "1000 250 1 000000000000000000000000z:80:2:5";
        assert_eq!((load.to_string().as_str(), load.used_tenths()), (text, 7));
        assert_eq!(format!("{text}:9 later=1").parse(), Ok(load));
        for (text, disk) in [("1 1 2", DiskState::Unusable), ("1 1 9", DiskState::Full)] {
            assert_eq!(text.parse::<NodeLoad>().unwrap().disk, disk);
        }
        for text in ["", "1000 250", "1000 -1 0"] {
            assert_eq!(text.parse::<NodeLoad>(), Err(InvalidLoad), "{text}");
        }
        assert_eq!(NodeLoad::default().used_tenths(), 0);
    }
}
