// Who may do what.
import { html, useState } from './lib/htm-preact.js';
import * as api from './api.js';
import { INTERVAL, show, useAnswer } from './requests.js';
import { Copy, Icon, shown, toBytes } from './ui.js';

export function Users({ session }) {
    const answer = useAnswer(api.access, [], 6 * INTERVAL);
    if (session?.authentication === false) {
        return html`<section class="open"><h1><${Icon} of="warning" />Authentication is disabled</h1>
            <p>Anyone who can reach this port can read and write every key. To enable authentication:</p>
            ${['user add root', 'user grant-role root root', 'auth enable'].map(command => html`<p><${Copy} text="etcdctl ${command}" /></p>`)}</section>`;
    }
    return show(answer, ({ users, roles }) => html`<${Explain} users=${users} />
        <section><h2>Users</h2><table class="cards"><thead><tr><th>User</th><th>Roles</th><th>Permissions</th></tr></thead>
            <tbody>${users.map(user => html`<tr><th scope="row">${user.name}</th>
                <td data-label="Roles">${user.roles.join(', ') || '–'}</td>
                <td data-label="Permissions"><${Grants} of=${roles.flatMap(role => user.roles.includes(role.name) ? role.grants : [])} /></td></tr>`)}</tbody></table></section>
        <section><h2>Roles</h2><table class="cards"><thead><tr><th>Role</th><th>Users</th><th>Permissions</th></tr></thead>
            <tbody>${roles.map(role => html`<tr><th scope="row">${role.name}</th>
                <td data-label="Users">${users.filter(user => user.roles.includes(role.name)).map(user => user.name).join(', ') || '–'}</td>
                <td data-label="Permissions"><${Grants} of=${role.grants} /></td></tr>`)}</tbody></table></section>`);
}

const Grants = ({ of }) => of.length ? of.map(grant => {
    const rights = ['read', 'write'].filter(right => grant[right]).join(' and ');
    return html`<p>${rights} <${Range} grant=${grant} /></p>`;
}) : html`<span class="quiet">none</span>`;

/** A range of keys in words. One that ends just behind a prefix is that prefix. */
function Range({ grant: { key: from, end } }) {
    const name = key => html`<span class="name">${shown(key)}</span>`;
    const next = from.slice(0, -1) + String.fromCharCode(from.charCodeAt(from.length - 1) + 1);
    if (end === null) return name(from);
    if (end === '\0') return from === '\0' || !from ? 'all keys' : html`${name(from)} and all subsequent keys`;
    return end === next ? html`${name(from)}…` : html`${name(from)} up to but excluding ${name(end)}`;
}

/** The question behind most visits, answered while one types. */
function Explain({ users }) {
    const [chosen, who] = useState(''), [key, what] = useState(''), name = (users.find(user => user.name === chosen) ?? users[0])?.name;
    const answer = useAnswer(async () => key && api.explain(name, toBytes(key)), [name, key], INTERVAL);
    const line = (right, role) => html`<p><${Icon} of=${role ? 'ok' : 'no'} /><b>${role ? 'can' : 'cannot'} ${right}</b> this key${role && ` (role ${role})`}</p>`;
    return html`<section class="explain"><h1>Check permissions</h1><p class="ask">
            <label>User <select onChange=${event => who(event.target.value)}>${users.map(user => html`
                <option value=${user.name} selected=${user.name === name}>${user.name}</option>`)}</select></label>
            <label>Key <input value=${key} onInput=${event => what(event.target.value)} /></label></p>
        <div role="status">${show(answer, answer => answer ? html`${line('read', answer.read)}${line('write', answer.write)}`
            : html`<p class="quiet">Enter a key to see whether the user can read and write it, and through which role.</p>`)}</div></section>`;
}
