//! The installed QEMU builds that a worker node offers.

use crate::qemu::install::builds::{self, QemuBuild};
use crate::qemu::install::uploaded::imported;
use crate::qemu::install::{cache, discovery};
use heddle_proto::qemu::build_of_package;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

/// The installed QEMU builds that a node offers. Clones share the list.
#[derive(Clone, Debug)]
pub struct QemuOffer {
    builds: watch::Sender<Vec<QemuBuild>>,
    is_on_demand: bool,
}

impl QemuOffer {
    /// Offers exactly these builds.
    pub fn fixed(builds: Vec<QemuBuild>) -> QemuOffer {
        QemuOffer { builds: watch::Sender::new(builds), is_on_demand: false }
    }

    /// Offers any build on this host, but probes a build only when it is asked for.
    pub fn on_demand() -> QemuOffer {
        QemuOffer { builds: watch::Sender::new(vec![]), is_on_demand: true }
    }

    /// Returns the current names of the builds that have been found.
    pub(crate) fn names(&self) -> Vec<String> {
        self.builds.borrow().iter().map(|build| build.name.clone()).collect()
    }

    /// Returns the names that earlier releases may have given to the builds that have been found.
    pub(crate) fn former_names(&self) -> Vec<String> {
        self.builds.borrow().iter().flat_map(|build| build.former_names.clone()).collect()
    }

    /// Returns a receiver that is notified when the offer gains a name.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Vec<QemuBuild>> {
        self.builds.subscribe()
    }

    /// Returns the build that has `name` as its current or former name. An on-demand offer searches the host and
    /// the user's imported emulators if necessary, and adds the build that it finds.
    ///
    /// The name of a package gives a candidate, and only while a program has exactly the files of that package.
    pub(crate) async fn find(&self, name: &str) -> Option<QemuBuild> {
        let known = self.builds.borrow().iter().find(|build| build.has_name(name)).cloned();
        let is_package = build_of_package(name).is_some();
        let is_on_demand = self.is_on_demand;
        if !is_on_demand && !is_package {
            return known;
        }
        let name = name.to_string();
        let search = move || {
            let known = known.filter(|build| !is_package || build.runs_package(&name));
            if !is_on_demand {
                return known;
            }
            known.filter(is_current).or_else(|| match is_package {
                true => discovery::with_package(&name)?.into_candidate().ok().filter(|now| now.name == name),
                false => discovery::named(&name).or_else(|| imported::find(&name)),
            })
        };
        let build = spawn_blocking(search).await.ok()??;
        self.add(build.clone());
        Some(build)
    }

    /// Returns the program that made a recording with the package `name`, or else a copy of it. `first` is the program that
    /// [`QemuOffer::find`] gives for the recording's build.
    pub(crate) async fn find_recorder(&self, name: &str, first: &QemuBuild) -> Option<QemuBuild> {
        if first.is_uploaded || build_of_package(name) != Some(&first.name) {
            return None;
        }
        if !self.is_on_demand {
            let builds = self.builds.borrow();
            let candidate = builds.iter().find(|build| build.name == name)?;
            return builds.iter().find(|build| build.program == candidate.program).cloned();
        }
        let name = name.to_string();
        let first = first.clone();
        let search = move || {
            let first = Some(first).filter(|first| first.runs_package(&name));
            first.or_else(|| discovery::with_package(&name)).or_else(|| discovery::copy_of_package(&name))
        };
        spawn_blocking(search).await.ok()?
    }

    /// Returns a program that starts the build `name`, and that `is_wanted` accepts. That function may block.
    pub(crate) async fn find_program(
        &self,
        name: &str,
        is_wanted: impl Fn(&QemuBuild) -> bool + Send + 'static,
    ) -> Option<QemuBuild> {
        let fixed = (!self.is_on_demand).then(|| self.builds.borrow().clone());
        let name = name.to_string();
        let search = move || match fixed {
            Some(builds) => builds.into_iter().find(|build| build.has_name(&name) && is_wanted(build)),
            None => discovery::first_named(&name, is_wanted),
        };
        spawn_blocking(search).await.ok()?
    }

    /// Returns the build that is closest to the build `name`. An on-demand offer searches the host, and adds the
    /// build that it finds.
    pub(crate) async fn find_closest(&self, name: &str, options: Option<Vec<String>>) -> Option<QemuBuild> {
        if !self.is_on_demand {
            return builds::closest(name, options.as_deref(), self.builds.borrow().clone());
        }
        let name = name.to_string();
        let build = spawn_blocking(move || discovery::closest(&name, options.as_deref())).await.ok()??;
        self.add(build.clone());
        Some(build)
    }

    /// Adds every build on this host to an on-demand offer. Returns false if the offer is fixed.
    pub(crate) async fn find_all(&self) -> bool {
        if self.is_on_demand {
            spawn_blocking(discovery::all)
                .await
                .unwrap_or_default()
                .into_iter()
                .for_each(|build| self.add(build));
        }
        self.is_on_demand
    }

    fn add(&self, mut build: QemuBuild) {
        self.builds.send_if_modified(|builds| {
            let Some(known) = builds.iter_mut().find(|known| known.name == build.name) else {
                builds.push(build);
                return true;
            };
            // Keep every former name, because a waiting job may need it.
            let mut former_names = std::mem::take(&mut known.former_names);
            build.former_names.retain(|name| !former_names.contains(name));
            let has_new_name = !build.former_names.is_empty();
            former_names.append(&mut build.former_names);
            *known = QemuBuild { former_names, ..build };
            has_new_name
        });
    }
}

/// Returns whether the program of `build` still starts it. The user may have rebuilt or removed it since it was found.
fn is_current(build: &QemuBuild) -> bool {
    cache::get(&build.program)
        .is_some_and(|now| now.name == build.recorded_name() && now.wrapper_options == build.wrapper_options)
}
