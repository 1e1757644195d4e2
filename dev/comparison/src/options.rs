//! The options after `cargo xtask compat network`.

use crate::case::{Case, Fault, Store};
use crate::version::Version;

pub(crate) const DEFAULT_SEED: u64 = 1;

#[derive(Debug)]
pub(crate) struct Options {
    stores: Vec<Store>,
    /// One fault or a pair, in place of those that the seed draws.
    faults: Option<Vec<Fault>>,
    judged: Version,
    pub(crate) seed: u64,
}

impl Options {
    pub(crate) fn parse(args: &[String]) -> Result<Self, String> {
        let mut options = Self { stores: Store::ALL.into(), faults: None, judged: Version::TODAY, seed: DEFAULT_SEED };
        for pair in args.chunks(2) {
            let [option, value] = pair else { return Err(format!("{} needs a value: see --help", pair[0])) };
            match option.as_str() {
                "--store" => options.stores = find_all("store", value, &Store::ALL, Store::name)?,
                "--faults" => options.faults = Some(find_all("fault", value, &Fault::ALL, Fault::name)?),
                "--judge" => options.judged = find("version to judge", value, &Version::ALL[1..], Version::name)?,
                "--seed" => options.seed = value.parse().map_err(|_| format!("--seed {value}: expected a number"))?,
                _ => return Err(format!("there is no option {option}; there are --store, --faults, --judge, --seed")),
            }
        }
        if options.faults.as_ref().is_some_and(|faults| faults.len() > 2) {
            return Err("--faults takes one fault, or two with a comma between them".to_owned());
        }
        if options.cases().is_empty() {
            return Err("only etcd has the fault `repeat`: add --store etcd".to_owned());
        }
        Ok(options)
    }

    pub(crate) fn cases(&self) -> Vec<Case> {
        let Some(faults) = &self.faults else {
            let mut cases: Vec<_> = self.stores.iter().flat_map(|store| Case::all_of(*store, self.seed)).collect();
            // This mixes the stores, which need different amounts of processor time.
            cases.sort_by_key(|case| (case.faults.len() == 1, case.fault_names()));
            return cases;
        };
        let stores = self.stores.iter().filter(|store| faults.iter().all(|fault| store.can_have(*fault)));
        stores.map(|store| Case::new(*store, faults, self.seed)).collect()
    }

    /// The judged version is the last one.
    pub(crate) fn versions(&self) -> Vec<Version> {
        let earlier = Version::ALL.into_iter().take_while(|version| *version != self.judged);
        earlier.chain([self.judged]).collect()
    }
}

/// The values for names with commas between them.
fn find_all<T: Copy>(what: &str, names: &str, all: &[T], name_of: fn(T) -> &'static str) -> Result<Vec<T>, String> {
    names.split(',').map(|name| find(what, name, all, name_of)).collect()
}

fn find<T: Copy>(what: &str, name: &str, all: &[T], name_of: fn(T) -> &'static str) -> Result<T, String> {
    all.iter().copied().find(|value| name_of(*value) == name).ok_or_else(|| {
        let names: Vec<_> = all.iter().copied().map(name_of).collect();
        format!("there is no {what} {name:?}; there are {}", names.join(", "))
    })
}
