// Who causes the load on this member, and the quotas of prefixes.
import { html } from './lib/htm-preact.js';
import * as api from './api.js';
import { INTERVAL, show, useAnswer } from './requests.js';
import { Ago, Bar, Copy, Icon, bytes, count, plural, shown, span, toBytes, toSpace } from './ui.js';

/** The share of a quota from which the page warns, like the alert. */
const QUOTA_WARNING = .8;

/** @type {(rate: number) => string} */
const rounded = rate => rate > 0 && rate < 10 ? rate.toFixed(1) : count(rate);
/** @type {(user: string) => string} */
const name = user => user ? shown(toBytes(user)) : 'anonymous';

/** @returns {unknown} */
export function Clients() {
    return show(useAnswer(api.clients, [], 2000), (/** @type {Awaited<ReturnType<typeof api.clients>>} */ load) => html`
        <section><h1>Clients of this member</h1>
            <p class="quiet">Averages of the last ${span(load.seconds)}, by processing time. Memory budget: ${bytes(load.memory.used)} of
                ${' '}${bytes(load.memory.budget)} in use. For all members, run <${Copy} text="etcdctl top --clients" /></p>
            <table class="cards"><thead><tr><th>User</th><th title="share of one CPU">Time</th><th>Requests/s</th><th>In/s</th><th>Out/s</th>
                <th>Watchers</th><th>Leases</th><th>Delayed/s</th><th>Rejected/s</th><th>Memory</th>
                <th title="time without progress">Stalled</th></tr></thead>
            <tbody>${load.clients.map(client => html`<tr>
                <th scope="row">${name(client.user)}<small class="quiet">${client.address}${
                    client.connections > 1 && `, ${plural(client.connections, 'connection')}`}</small></th>
                <td data-label="Time">${(client.time * 100).toFixed(1)} %</td><td data-label="Requests/s">${rounded(client.requests)}</td>
                <td data-label="In/s">${bytes(client.received)}</td><td data-label="Out/s">${bytes(client.sent)}</td>
                <td data-label="Watchers">${count(client.watchers)}</td><td data-label="Leases">${count(client.leases)}</td>
                <td data-label="Delayed/s">${rounded(client.delayed)}</td>
                <td data-label="Rejected/s">${client.rejected > 0 && html`<${Icon} of="warning" />`}${rounded(client.rejected)}</td>
                <td data-label="Memory">${bytes(client.memory)}</td>
                <td data-label="Stalled">${client.stalled >= 1 ? html`<${Icon} of="warning" />${span(client.stalled)}` : '–'}</td></tr>`)}</tbody></table>
            ${load.others > 0 && html`<p class="quiet">and ${plural(load.others, 'other client')}</p>`}</section>
        <section><h2>Most expensive requests</h2>${load.requests.length ? html`<table class="cards">
            <thead><tr><th>Request</th><th>Keys</th><th>Time</th><th>User</th><th>Ended</th></tr></thead>
            <tbody>${load.requests.map(request => html`<tr><th scope="row">${request.operation}</th>
                <td data-label="Keys"><span class="name">${shown(request.key) || '–'}</span>${
                    request.end && html` to <span class="name">${shown(request.end)}</span>`}</td>
                <td data-label="Time">${count(request.milliseconds)} ms</td>
                <td data-label="User">${name(request.user)}<small class="quiet">${request.address}</small></td>
                <td data-label="Ended"><${Ago} time=${request.time} /></td></tr>`)}</tbody></table>`
            : html`<p class="quiet">None took a millisecond in the last five minutes.</p>`}</section>`);
}

/**
 * @param {{ label: string, used: number, limit: number | null, write: (value: number) => string }} properties
 * @returns {unknown}
 */
function Limit({ label, used, limit, write }) {
    if (limit === null) return html`<td data-label=${label}>${write(used)}</td>`;
    const share = limit ? used / limit : 1, isHigh = share > QUOTA_WARNING;
    return html`<td data-label=${label}><${Bar} parts=${[[isHigh ? 'warning' : 'live', share]]} label="${Math.round(share * 100)} %" />
        ${isHigh && html`<${Icon} of="warning" />`}${write(used)} of ${write(limit)}</td>`;
}

/** @returns {unknown} Nothing if no prefix has a quota. */
export function Quotas() {
    const answer = useAnswer(api.quotas, [], INTERVAL);
    if (!answer.error && !answer.data?.length) return null;
    return html`<section class="quotas"><h2>Prefix quotas</h2>${show(answer, (/** @type {Awaited<ReturnType<typeof api.quotas>>} */ quotas) => html`
        <table class="cards"><thead><tr><th>Prefix</th><th>Keys</th><th>Size</th><th>With history</th></tr></thead>
        <tbody>${quotas.map(({ prefix, usage, limits }) => html`<tr>
            <th scope="row"><a class="name" href=${toSpace(prefix)}>${shown(prefix)}</a></th>
            <${Limit} label="Keys" used=${usage.keys} limit=${limits.keys} write=${count} />
            <${Limit} label="Size" used=${usage.size} limit=${limits.size} write=${bytes} />
            <${Limit} label="With history" used=${usage.size + usage.history} limit=${limits.stored} write=${bytes} /></tr>`)}</tbody></table>`)}</section>`;
}
