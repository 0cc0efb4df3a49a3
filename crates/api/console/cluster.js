// Is everything all right? If not: what to do first, then what it was concluded from.
import { html } from './lib/htm-preact.js';
import * as api from './api.js';
import { Curves } from './curves.js';
import { show, useAction, useAnswer } from './requests.js';
import { Ago, Bar, Failure, Fix, Icon, bytes, count, shown, span, toSpace } from './ui.js';

const LATE = 1000;      // Entries; as etcdctl doctor judges.

/** The whole state in a sentence: → { level: ok | warning | critical, text, short: for the frame, more } */
export function verdict({ leader, noLeaderSince, members, mayFail, findings }) {
    const down = members.filter(member => member.role === 'down').map(member => member.name).join(' and ');
    const todo = alike(findings).filter(([finding]) => finding.severity !== 'notice').length;
    const more = outlook(members, mayFail);
    if (!leader) {
        return { level: 'critical', short: 'No leader', text: 'No leader: writes are unavailable',
            more: html`The cluster has lost its leader${down && ` and ${down}`}${
                noLeaderSince && html`, <${Ago} time=${noLeaderSince} />`}. No data is lost.` };
    }
    if (members.some(member => member.alarm === 'corrupt')) {
        return { level: 'critical', short: 'Corruption', text: 'Corruption alarm: writes are rejected', more: 'See “Recommended actions”.' };
    }
    if (members.some(member => member.alarm === 'nospace')) {
        return { level: 'critical', short: 'Quota exceeded', text: 'Database quota exceeded: writes are rejected', more: 'Reads and deletes still work.' };
    }
    if (findings.some(finding => finding.code === 'single-copy')) {
        return { level: 'warning', short: 'Single copy', text: `The cluster is available, but ${down ? `${down} is down` : 'has no redundancy'}`,
            more: 'New writes have a single copy until the other member has caught up.' };
    }
    if (down) return { level: 'warning', short: `${down} is down`, text: `The cluster is available, but ${down} is down`, more };
    if (todo) return { level: 'warning', short: `${todo} to fix`, text: `The cluster is available, with ${todo} issue${todo > 1 ? 's' : ''} to fix`, more };
    return { level: 'ok', short: 'Healthy', text: 'The cluster is healthy', more };
}

/** Findings with the same remedy are one thing to do, on however many members. */
const alike = findings => Object.values(Object.groupBy(findings, ({ code, fix }) => `${code} ${fix}`));

/** What the next failure would mean. */
function outlook(members, mayFail) {
    if (members.length === 1) return 'The cluster has a single member and no fault tolerance.';
    if (!mayFail) return 'If one more member fails, the cluster loses quorum.';
    const late = members.filter(member => member.behind > LATE).map(member => member.name);
    const ready = members.filter(member => member.behind <= LATE).map(member => member.name);
    return late.length && ready.length - 1 < members.length / 2
        ? `If ${ready.join(' or ')} fails now, writes stall until ${late.join(' and ')} has caught up.`
        : `${mayFail} of ${members.length} members can fail without an outage.`;
}

export function Cluster({ overview }) {
    const download = useAction(), hosts = useAnswer(api.hosts, [], 10000);
    return show(overview, data => {
        const { level, text, more } = verdict(data), quota = Math.max(...data.members.map(member => member.quota));
        return html`
            <section class="verdict ${level}" role="status"><${Icon} of=${level} /><div><h1>${text}</h1><p>${more}</p></div></section>
            <section class="findings">
                <h2>Recommended actions</h2>
                ${data.findings.length ? html`<ol>${alike(data.findings).map(findings => html`<${Finding} findings=${findings} members=${data.members} />`)}</ol>`
                    : html`<p class="quiet">None. Members, disks, clocks, certificates and database usage were checked <${Ago} time=${data.time} />.</p>`}
                <h2>Backup</h2>
                ${data.backups.length ? data.backups.map(backup => html`<${Backup} ...${backup} />`)
                    : html`<p class="quiet">No backup has been reported to this cluster.</p>`}
            </section>
            <${Curves} />
            <section class="members">
                <h2>Members</h2>
                <table class="cards">
                    <thead><tr><th>Name</th><th>Role</th><th>Replication</th><th>Database${quota > 0 && ` (quota ${bytes(quota)})`}</th>
                        <th>p99 fsync</th><th>Version</th><th>Certificate expires</th></tr></thead>
                    <tbody>${data.members.map(member => html`<${Member} ...${member} ...${hosts.data?.[member.name]} />`)}</tbody>
                </table>
                ${hosts.error && !overview.error && show(hosts)}
                <p class="tools"><button disabled=${download.isBusy} onClick=${() => download.start(api.snapshot)}>${
                    download.isBusy ? 'Starting …' : 'Download a snapshot'}</button>
                    <span class="quiet">All data as of revision ${count(data.revision)}, for etcdutl snapshot restore</span></p>
                ${download.problem && html`<${Failure} problem=${download.problem} />`}
            </section>`;
    });
}

/** The best backup of a kind. Whether that is good enough is for the findings to say. */
function Backup({ archiver, isSnapshotOnly, recoveryPointAge, snapshotAge }) {
    if (!archiver) return html`<p>No archiver has reported since the restore.</p>`;
    const aged = (what, seconds) => Number.isNaN(seconds) ? `no ${what}` : `${what} ${span(seconds)} old`;
    const snapshot = aged(Number.isNaN(snapshotAge) ? 'snapshot' : 'last snapshot', snapshotAge);
    return html`<p>${isSnapshotOnly ? 'Snapshot' : 'Continuous'} backup on <bdi>${archiver}</bdi>: ${
        isSnapshotOnly ? snapshot : `${aged('recovery point', recoveryPointAge)}, ${snapshot}`}.</p>`;
}

/** The address of a member, as doctor has it, by its name. */
const named = (subject, members) => {
    const member = members.find(({ url }) => url === subject);
    return member ? `member ${member.name}` : subject;
};

const Finding = ({ findings, members, findings: [{ severity, fix, prefix }] }) => html`<li class=${severity}><${Icon} of=${severity} /><div>
    ${findings.map(({ subject, problem }) => html`<p class="sentence"><b>${named(subject, members)}</b>: ${problem}</p>`)}
    ${prefix && html`<p>The largest share is under <a class="name" href=${toSpace(prefix)}>${shown(prefix)}</a></p>`}
    <p class="sentence fix"><${Fix} text=${fix} /></p></div><span class="word">${severity}</span></li>`;

function Member({ name, url, role, downSince, version, behind, caughtUpIn, size, quota, fsync, alarm, lag, release, expires }) {
    const lagging = lag && html`<small>lag: ${count(lag.revisions)} revisions, ${count(lag.seconds)} s</small>`;
    const head = html`<th scope="row">${name}<small>${url.replace(/^.*:\/\//, '')}</small></th>`, share = quota ? size / quota : 0;
    if (role === 'down') {
        const seen = downSince ? html`last seen <${Ago} time=${downSince} />` : 'not seen since the member serving this page started';
        return html`<tr>${head}<td colspan="6"><${Icon} of="critical" />unreachable, ${seen}${lagging}</td></tr>`;
    }
    if (!version) return html`<tr>${head}<td data-label="Role">${role}</td><td colspan="5" class="quiet">details are not available from this member’s etcd version</td></tr>`;
    return html`<tr>${head}
        <td data-label="Role">${role}</td>
        <td data-label="Replication">${behind <= LATE ? 'up to date' : html`<${Icon} of="warning" />${count(behind)} entries behind
            <small>${caughtUpIn ? `catches up in about ${span(caughtUpIn)}` : 'and falling further behind'}</small>`}${lagging}</td>
        <td data-label="Database"><${Bar} parts=${[[alarm ? 'critical' : 'live', share]]} label="Quota usage" /> ${bytes(size)}${quota > 0 && `, ${Math.round(share * 100)} %`}
            ${alarm && html` <${Icon} of="critical" />${alarm === 'corrupt' ? 'corrupt' : 'full'}`}</td>
        <td data-label="p99 fsync">${fsync > 10 && html`<${Icon} of="warning" />`}${fsync.toFixed(fsync < 10 ? 1 : 0)} ms</td>
        <td data-label="Version">${version}${release && html`<small>release ${release}</small>`}</td>
        <td data-label="Certificate expires">${expires ? new Date(expires).toISOString().slice(0, 10) : '–'}</td></tr>`;
}
