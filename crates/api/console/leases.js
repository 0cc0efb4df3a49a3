// The Leases page: which keys will delete themselves, and when.
import { html, useEffect, useState } from './lib/htm-preact.js';
import * as api from './api.js';
import { INTERVAL, show, useAnswer } from './requests.js';
import { Bar, Choice, Copy, KeyLink, count, plural, shown, span, toLease } from './ui.js';

/** How many more keys of a lease are drawn with each click. */
const KEYS_STEP = 500;

/**
 * @param {{ argument: string }} properties The ID of the open lease, if any.
 * @returns {unknown}
 */
export const Leases = ({ argument: id }) => html`<section class="leases">${id ? html`<${Lease} key=${id} id=${id} />` : html`<${List} />`}</section>`;

/**
 * What all keys of a lease begin with, up to a slash. It says more than the ID.
 * @param {{ keys: number, first: string, last: string }} lease
 * @returns {string}
 */
function label({ keys, first, last }) {
    if (keys < 2) return keys ? shown(first) : 'no keys';
    let length = 0;
    while (length < first.length && first[length] === last[length]) length++;
    return shown(first.slice(0, first.slice(0, length).lastIndexOf('/') + 1)) || 'various keys';
}

/** @type {(lease: { left: number, ttl: number }) => unknown} */
const Remaining = ({ left, ttl }) => html`<${Bar} parts=${[['live', left / ttl]]} label="remaining TTL" /> ${span(left)} left of ${span(ttl)}`;

/** @returns {unknown} */
function List() {
    const [sort, sortBy] = useState('left'), [skip, setSkip] = useState(0);
    const answer = useAnswer(() => api.leases(sort, skip), [sort, skip], INTERVAL);
    useEffect(() => { if (skip && answer.data?.rows.length === 0) setSkip(0); }, [answer.data]);
    /** @type {(name: string, to: number, isPossible: boolean) => unknown} */
    const turn = (name, to, isPossible) => html`<button disabled=${!isPossible} onClick=${() => setSkip(to)}>${name}</button>`;
    return html`<h1>Leases</h1><p class="quiet">When a lease expires without being renewed, its keys are deleted.</p>
        <p class="tools"><${Choice} label="Sort by" options=${{ left: 'Expires first', keys: 'Most keys' }} value=${sort}
            choose=${(/** @type {string} */ order) => { sortBy(order); setSkip(0); }} /></p>
        ${show(answer, ({ rows, total }) => !total ? html`<p class="quiet">No leases. A lease is listed only if you can read all of its keys.</p>` : html`
            <table class="cards"><thead><tr><th>Lease</th><th>Keys</th><th>Time to live</th></tr></thead>
                <tbody>${rows.map(lease => html`<tr key=${lease.id}>
                    <th scope="row"><a class="name" href=${toLease(lease.id)}>${label(lease)}</a><small>${lease.id}</small></th>
                    <td data-label="Keys">${count(lease.keys)}</td><td data-label="Time to live"><${Remaining} ...${lease} /></td></tr>`)}</tbody></table>
            <p class="tools">${turn('Previous', Math.max(0, skip - api.LEASES_PER_PAGE), skip > 0)}
                ${turn('Next', skip + api.LEASES_PER_PAGE, skip + api.LEASES_PER_PAGE < total)}<span class="quiet">${plural(total, 'lease')} in total</span></p>`)}`;
}

/**
 * @param {{ id: string }} properties
 * @returns {unknown}
 */
function Lease({ id }) {
    const answer = useAnswer(() => api.lease(id, true), [id], INTERVAL), [drawn, draw] = useState(KEYS_STEP);
    return html`<p><a href="#leases">‹ All leases</a></p><h1>Lease <${Copy} text=${id} /></h1>${show(answer, lease => !lease
        ? html`<p>This lease has expired, was revoked, or never existed.</p>`
        : html`<p class="tools"><span><${Remaining} ...${lease} /></span><span>${plural(lease.keys.length, 'key')}</span></p>
            <ul>${lease.keys.slice(0, drawn).map(key => html`<li key=${key}><${KeyLink} name=${key} /></li>`)}</ul>
            ${lease.keys.length > drawn && html`<p><button onClick=${() => draw(drawn + KEYS_STEP)}>Show more (${
                plural(lease.keys.length - drawn, 'key')} remaining)</button></p>`}`)}`;
}
