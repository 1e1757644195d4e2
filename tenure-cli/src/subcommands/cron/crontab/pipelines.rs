//! Resolves the names in `--after` against the file's other lines.

use std::collections::HashMap;

use super::job::Job;
use super::parser::Warning;

#[derive(Default)]
pub(super) struct Findings {
    pub(super) errors: Vec<Warning>,
    pub(super) warnings: Vec<Warning>,
}

/// Call this before the host is added to the names.
pub(super) fn resolve(jobs: &mut [Job]) -> Findings {
    let indices: HashMap<String, usize> =
        jobs.iter().enumerate().map(|(index, job)| (job.name.clone(), index)).collect();
    let per_host: Vec<bool> = jobs.iter().map(|job| job.options.placement.is_each_host).collect();
    let mut findings = Findings::default();
    let mut edges = vec![Vec::new(); jobs.len()];

    for (index, job) in jobs.iter_mut().enumerate() {
        let line = job.line;
        for predecessor in &mut job.options.after {
            let name = &predecessor.name;
            let of_one_host =
                name.rsplit_once('@').and_then(|(base, _host)| indices.get(base)).filter(|at| per_host[**at]);
            let Some(&other) = indices.get(name).or(of_one_host) else {
                let text = format!(
                    "--after names {name:?}, which is not in this file. Unless a job of that name is scheduled elsewhere, \
                     this line misses its slots"
                );
                findings.warnings.push(Warning { line, text });
                continue;
            };

            if per_host[other] && !per_host[index] {
                let text = format!(
                    "{name:?} runs on each host, so a job that runs on only one cannot follow it. Add --each-host to this \
                     line, or follow a shared job"
                );
                findings.errors.push(Warning { line, text });
            }
            predecessor.is_per_host = per_host[other] && indices.contains_key(name);
            edges[index].push(other);
        }
    }

    for (job, predecessors) in jobs.iter().zip(&edges) {
        let doubts = predecessors.iter().filter_map(|other| doubt_about(job, &jobs[*other]));
        findings.warnings.extend(doubts.map(|text| Warning { line: job.line, text }));
    }

    if let Some(cycle) = find_cycle(&edges) {
        let names: Vec<&str> = cycle.iter().chain(cycle.first()).map(|index| jobs[*index].name.as_str()).collect();
        let text =
            format!("these jobs wait for each other: {}. Remove one of the --after options", names.join(" after "));
        findings.errors.push(Warning { line: jobs[cycle[0]].line, text });
    }
    findings
}

/// Says why the `job` may never get to run after its `predecessor`.
fn doubt_about(job: &Job, predecessor: &Job) -> Option<String> {
    let name = &predecessor.name;
    let ours = &job.options.placement;
    let theirs = &predecessor.options.placement;
    let is_paired_by_host = job.options.after.iter().any(|other| other.is_per_host && other.name == *name);
    let may_have_more_hosts = ours.on.is_empty() || ours.on.iter().any(|tag| !theirs.on.contains(tag));
    if is_paired_by_host && !theirs.on.is_empty() && may_have_more_hosts {
        let tags = theirs.on.join(",");
        return Some(format!("{name:?} only runs with --on {tags}, so this line misses its slots on any other host"));
    }

    let is_too_late = predecessor.options.spread.zip(job.options.late).is_some_and(|(spread, late)| spread >= late);
    let has_same_slots = job.schedule.to_string() == predecessor.schedule.to_string();
    (is_too_late && has_same_slots).then(|| {
        format!("the --spread of {name:?} can outlast this line's --late, which would make it miss every slot")
    })
}

/// `edges` has the predecessors of each job. This doesn't recurse, because a file may have a chain of thousands.
fn find_cycle(edges: &[Vec<usize>]) -> Option<Vec<usize>> {
    #[derive(Clone, Copy, PartialEq)]
    enum Mark {
        Unseen,
        OnPath,
        Done,
    }

    let mut marks = vec![Mark::Unseen; edges.len()];
    let mut unvisited: Vec<_> = edges.iter().map(|predecessors| predecessors.iter()).collect();
    for start in 0..edges.len() {
        let mut path = vec![start];
        while let Some(&job) = path.last() {
            marks[job] = Mark::OnPath;
            match unvisited[job].next() {
                Some(&next) if marks[next] == Mark::OnPath => {
                    return Some(path.into_iter().skip_while(|job| *job != next).collect());
                }
                Some(&next) if marks[next] == Mark::Unseen => path.push(next),
                Some(_) => {}
                None => {
                    marks[job] = Mark::Done;
                    path.pop();
                }
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::find_cycle;

    #[test]
    fn a_cycle_is_found_without_the_jobs_that_lead_to_it() {
        assert_eq!(find_cycle(&[vec![1, 2], vec![3], vec![3], vec![]]), None);
        assert_eq!(find_cycle(&[vec![1], vec![2], vec![3], vec![1]]), Some(vec![1, 2, 3]));
        let long_chain: Vec<_> = (1..100_000).map(|next| vec![next]).chain([vec![]]).collect();
        assert_eq!(find_cycle(&long_chain), None);
    }
}
