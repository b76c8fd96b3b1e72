//! The volumes that a member may read, from its URI, as in `cfs.net.certificates`.

use crate::net::protocol::SegmentId;

const DEFAULT_VOLUME: u16 = 0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    All,
    Default,
    Tenant(u16),
}

impl Scope {
    /// Return the scope that a URI names, or `None` if it is unknown.
    pub fn named(uri: &str) -> Option<Self> {
        match uri.split_once('?') {
            None => Some(Self::Default),
            Some((_, "volumes=all")) => Some(Self::All),
            Some((_, query)) => query.strip_prefix("tenant=")?.parse().ok().map(Self::Tenant),
        }
    }

    pub fn covers(self, segment: &SegmentId) -> bool {
        let volume = u16::from_be_bytes([segment[9], segment[10]]);
        match self {
            Self::All => true,
            Self::Default => volume == DEFAULT_VOLUME,
            Self::Tenant(own) => volume == own,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_reads_only_the_volumes_in_its_uri() {
        let reads = |query: &str| {
            let scope = Scope::named(&format!("cfs://00/client/a%3Fvolumes%3Dall{query}"))?;
            Some([0u128, 258, 513].map(|volume| scope.covers(&(volume << 40).to_be_bytes())))
        };
        assert_eq!(reads(""), Some([true, false, false]));
        assert_eq!(reads("?tenant=0"), Some([true, false, false]));
        assert_eq!(reads("?tenant=258"), Some([false, true, false]));
        assert_eq!(reads("?volumes=all"), Some([true; 3]));
        assert_eq!(reads("?tenant=65536"), None);
        assert_eq!(reads("?volumes=some"), None);
    }
}
