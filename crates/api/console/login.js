// Logging in and out.
import { html, useEffect } from './lib/htm-preact.js';
import { mayDiscard, dropDraft } from './drafts.js';
import { useAction, useAnswer } from './requests.js';
import { Problem, QUORUM_ADVICE, hasLeader, login, logout } from './server.js';
import { Failure } from './ui.js';

const LEADER_INTERVAL = 2000;

/**
 * A page cannot stop the browser from sending its certificate, so there is no logout then; but a token takes precedence over it.
 * @param {{ user: string, byCertificate: boolean, switchUser: () => void }} properties
 * @returns {unknown}
 */
export function Who({ user, byCertificate, switchUser }) {
    const { isBusy, start } = useAction();
    const leave = () => mayDiscard() && start(async () => {
        const unreached = await logout();
        if (unreached.length) alert(`This page has forgotten your token. It stays valid on ${unreached.join(' and ')} until it expires.`);
        dropDraft();
        // Nothing that the user has seen stays in memory.
        location.reload();
    });
    return html`<span class="who"><b>${user}</b> ${byCertificate
        ? html`(client certificate) <button class="plain" onClick=${switchUser}>Switch user</button>`
        : html`(password) <button class="plain" disabled=${isBusy} onClick=${leave}>${isBusy ? 'Logging out …' : 'Log out'}</button>`}</span>`;
}

/**
 * Also lies over the page when a login has run out, so that nothing typed is lost.
 * @param {{ member?: string, user?: string | null, isOverPage?: boolean, entered: (isOther: boolean) => void, cancel?: () => void }} properties
 *  `user` is the previous one. `cancel` is given if logging in is optional.
 * @returns {unknown}
 */
export function Login({ member, user, isOverPage, entered, cancel }) {
    const { isBusy, problem, start } = useAction(), leader = useAnswer(hasLeader, [], LEADER_INTERVAL), hasExpired = isOverPage && !cancel;
    /** @type {(name: string) => HTMLInputElement} */
    const field = name => /** @type {HTMLInputElement} */ (document.querySelector(`.login [name=${name}]`));
    useEffect(() => field(problem ? 'password' : 'name').select(), [problem]);
    /** @type {(event: SubmitEvent) => void} */
    const submit = event => {
        event.preventDefault();
        // Without a previous user, authentication has just been enabled, and the page stays as it is.
        const name = field('name').value, isOther = !!user && name !== user;
        if (!isOther || mayDiscard()) start(() => login(name, field('password').value).then(() => entered(isOther)));
    };
    const obstacle = leader.error ?? (leader.data === false && new Problem('unavailable', 'The cluster has no quorum, so nobody can log in.', QUORUM_ADVICE));
    return html`<form class="login" onSubmit=${submit} onKeyDown=${(/** @type {KeyboardEvent} */ event) => event.key === 'Escape' && cancel?.()}
        ...${isOverPage && { role: 'dialog', 'aria-modal': true }} aria-labelledby="login">
        <h1 id="login">${hasExpired && user ? 'Your session has expired' : `Log in to etcd on ${member || 'this member'}`}</h1>
        <p>${hasExpired ? `Log in ${user ? `again as ${user} ` : ''}to continue. Unsaved input is preserved.`
            : 'Use the same user name and password as with etcdctl.'}</p>
        <label>User name<input name="name" autocomplete="username" required /></label>
        <label>Password<input name="password" type="password" autocomplete="current-password" required /></label>
        ${(obstacle || problem) && html`<${Failure} problem=${obstacle || problem} />`}
        <button class="main" disabled=${isBusy}>${isBusy ? 'Logging in …' : 'Log in'}</button>
        ${cancel ? html`<button type="button" onClick=${cancel}>Cancel</button>`
            : html`<p class="quiet">No password is required if the browser has a client certificate.</p>`}
    </form>`;
}
