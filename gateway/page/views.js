// HTML templates for everything on the page except the memory map. These are pure functions.

import { address, bytes, capital, count, html, micros, perSecond, size, time } from './text.js'

/** Seconds between two data points in the history charts. */
export const STEP_S = 10
/** Number of allocations per page in the allocation list. */
export const PAGE_ROWS = 10
const MAX_REASONS = 4

const RATES = [
  ['Written', 'written', value => perSecond(size(value))],
  ['Read', 'read', value => perSecond(size(value))],
  ['Requests', 'requests', value => perSecond(count(value))],
  ['Latency, p99', 'p99_us', micros],
]

const ageOf = (live, snapshot) => (live.now_ms - snapshot.created_us / 1000) / 1000
const withCode = text => text.split('`').map((part, index) => (index % 2 ? html`<code>${part}</code>` : part))
const facts = pairs =>
  html`<dl>${pairs.filter(([, value]) => value).map(([name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}</dl>`
const close = html`<button data-close>Close</button>`

function table(heads, rows, note) {
  const head = rows.length > 0 && html`<thead><tr>${heads.map(head => html`<th>${head}</th>`)}</tr></thead>`
  return html`<table>${head}<tbody>${rows}</tbody></table>${note && html`<p class="note">${note}</p>`}`
}
const cells = values => values.map(value => html`<td>${value}</td>`)

function changeLine({ kind, server, address, percent, state }) {
  const what = {
    move: `Server ${server} is moving to ${address}`,
    add: `Server ${server} is being added at ${address}`,
    remove: `Server ${server} at ${address} is being removed`,
    leave: `The former process of server ${server} at ${address} is leaving`,
  }[kind]
  const share = kind !== 'leave' && html`<progress max="100" value="${percent}" aria-hidden="true"></progress> ${percent} %, `
  return html`<li>${what}: ${share}${withCode(state)}.</li>`
}

export function reasons({ problems, changes }) {
  const reason = ({ server, kind, text, remedy }) => {
    // The message for an unreachable server already starts with the server's name.
    const subject = kind !== 'unreachable' && `Server ${server}: `
    return html`<li>${subject}${withCode(subject ? text : capital(text))}. ${withCode(capital(remedy))}.</li>`
  }
  const more = problems.length - MAX_REASONS
  const rest = more > 0 && html`<li><code>mcomp health</code> lists ${more} more.</li>`
  // List unreachable servers first, because they are the likely cause of the other problems.
  const sorted = problems.toSorted((a, b) => (b.kind === 'unreachable') - (a.kind === 'unreachable'))
  return [changes.map(changeLine), sorted.slice(0, MAX_REASONS).map(reason), rest]
}

export function numbers(live) {
  const total = live.memory_bytes
  const age = live.snapshot_age_ms
  return [
    ['Memory', size(total)],
    ['Allocated', live.revision && total ? [((100 * live.allocated_bytes) / total).toFixed(1), '%'] : ['–']],
    ...RATES.map(([name, key, format]) => [name, format(live.rates[key])]),
    ['Last snapshot', Number.isInteger(age) ? `${time(age / 1000)} ago`.split(' ') : ['–']],
  ].map(([name, [value, ...unit]]) => html`<div><dt>${name}</dt><dd>${value} <small>${unit.join(' ')}</small></dd></div>`)
}

export function readout(place, allocation) {
  if (!allocation) return place ? html`${address(place.from)} · <b>free</b>` : 'Point at the map, or use the arrow keys.'
  return html`${address(allocation.addr)} · <b>${allocation.name}</b> · ${bytes(allocation.size)} · ${allocation.owner}`
}

export function allocationList({ live, allocations, found, first }) {
  const row = ({ addr, name, size }) =>
    html`<li><button data-addr="${addr}"><span>${name}</span> <small>${bytes(size)}</small></button></li>`
  const turn = (text, to) =>
    html`<button data-first="${to}" ${(to < 0 || to >= found.length) && html`disabled`}>${text}</button>`
  const matches = found.length.toLocaleString('en')
  const total = allocations.count.toLocaleString('en')
  let note = matches === total ? `${total} in all, by address.` : `${matches} of ${total} match.`
  if (!allocations.length) note = allocations.revision ? 'None yet: `mcomp alloc 1MiB --name a`' : 'Not known yet.'
  const pages = html`<div class="act">${turn('Previous', first - PAGE_ROWS)}${turn('Next', first + PAGE_ROWS)}</div>`
  return html`<h2>Allocations</h2>
    <p class="where">${withCode(note)} ${live.is_catalog_old && 'The list cannot be updated now.'}</p>
    <ol>${found.slice(first, first + PAGE_ROWS).map(index => row(allocations.get(index)))}</ol>
    ${found.length > PAGE_ROWS && pages}`
}

/**
 * Builds the "Mapped on" row of the details panel, which lists the machines that have mapped any
 * part of `ranges`, with their page fault counts.
 */
function mappedOn({ servers }, ranges) {
  const machines = new Map()
  for (const { addr, end, machine, faults } of servers.flatMap(server => server.mapped)) {
    if (ranges.some(range => addr < range.end && range.addr < end)) machines.set(machine, (machines.get(machine) ?? 0) + faults)
  }
  const line = ([machine, faults]) => html`<p>${machine}, ${count(faults).join('')} ${faults === 1 ? 'fault' : 'faults'}</p>`
  return ['Mapped on', machines.size > 0 && [...machines].map(line)]
}

function pagerLine({ machine, is_expired, quiet_ms, poisoned_blocks, oldest_store_ms }) {
  const state = is_expired ? `expired, no contact for ${time(quiet_ms / 1000)}` : 'live'
  const poisoned = poisoned_blocks > 0 && `, poisoned blocks: ${poisoned_blocks.toLocaleString('en')}`
  const age = oldest_store_ms !== null && `, oldest unsent store: ${time(oldest_store_ms / 1000)}`
  return html`<p>${machine}, ${state}${poisoned}${age}</p>`
}

function pagerNote({ expired_machines, oldest_store_ms }) {
  const age = oldest_store_ms !== null && `The oldest store that no server has is ${time(oldest_store_ms / 1000)} old.`
  const expired = expired_machines.length > 0 && `Expired pagers: ${expired_machines.join(', ')}.`
  return [age, expired].filter(Boolean).join(' ')
}

/** Names the servers that store an address range, as in "servers 2 to 4". */
function serversOf({ k }, { addr, end }) {
  const first = Math.floor(addr / k)
  const last = Math.floor((end - 1) / k)
  return first === last ? `server ${first}` : `servers ${first} to ${last}`
}

export function allocationPanel(live, { addr, size, extents, name, owner }, details) {
  const isSplit = extents.length > 1
  const line = extent => html`<p>${bytes(extent.end - extent.addr)} on ${serversOf(live, extent)}</p>`
  const known = facts([
    ['Array', details?.array],
    isSplit ? ['Extents', extents.map(line)] : ['Address', address(addr)],
    ['Owner', owner],
    mappedOn(live, extents),
    ['Lease ends in', Number.isInteger(details?.lease_s) && time(details.lease_s)],
    ...(details?.labels ?? []),
  ])
  return html`<h2>${name}</h2>
    <p class="where">${bytes(size)} ${isSplit ? `in ${extents.length} extents` : `on ${serversOf(live, extents[0])}`}</p>
    ${known}<div>${details?.bytes ? hexdump(details) : details?.error}</div><div class="act">${close}</div>`
}

/** Renders a hex dump of `bytes`, highlighting those that differ from the previous poll. */
function hexdump({ bytes, before }) {
  const hex = byte => byte.toString(16).padStart(2, '0')
  const letter = byte => (byte > 31 && byte < 127 ? String.fromCharCode(byte) : '·')
  const lines = []
  for (let at = 0; at < bytes.length; at += 8) {
    const row = bytes.slice(at, at + 8)
    const cell = (byte, index) =>
      before && before[at + index] !== byte ? html`<mark>${hex(byte)}</mark> ` : `${hex(byte)} `
    lines.push(html`<i>${hex(at)}</i>  ${row.map(cell)}${'   '.repeat(8 - row.length)} ${row.map(letter)}\n`)
  }
  return html`<pre>${lines}</pre>`
}

function faultButtons(live, id) {
  if (!live.allowed.includes('faults')) return false
  const actions = { down: ['start'], 'no reply': ['thaw', 'kill'] }[live.servers[id].state] ?? ['freeze', 'kill']
  const button = action => html`<button data-action="${action}" data-id="${id}"
    aria-label="${capital(action)} server ${id}">${capital(action)}</button> `
  return actions.map(button)
}

const stateOf = server => server.state + (server.is_leader ? ', leader' : '')
const roleOf = ({ voters }, id) => voters && (voters.includes(id) ? 'voter' : 'learner')

export function serverPanel(live, id) {
  const server = live.servers[id]
  const copy = other => (live.servers[other].has_memory ? other : `${other} (${live.servers[other].state})`)
  const known = facts([
    ['Address', server.address],
    ['Zone', server.zone],
    ['Role', roleOf(live, id)],
    ['Memory', server.reserved_bytes !== null && bytes(server.reserved_bytes)],
    ['First byte', address(id * live.k)],
    ['Copies on servers', live.replicas > 1 && server.copies.map(copy).join(', ')],
    mappedOn(live, [{ addr: id * live.k, end: (id + 1) * live.k }]),
    ['Pagers', server.pagers.length > 0 && server.pagers.map(pagerLine)],
    ['Up for', server.uptime_s !== null && time(server.uptime_s)],
    ['Connections', server.connections],
    ...RATES.map(([name, key, format]) => [name, server.uptime_s !== null && format(server.rates[key]).join(' ')]),
  ])
  return html`<h2>Server ${id}</h2><p class="where">${stateOf(server)}</p>
    ${known}<div class="act">${faultButtons(live, id)}${close}</div>`
}

/**
 * Renders the table of servers. Rows are always in ID order, so that a button such as "Kill" can't
 * switch to another server just as the user clicks it.
 */
export function servers(live) {
  const hasButtons = live.allowed.includes('faults')
  const row = (server, id) => {
    const name = html`<button data-server="${id}" aria-label="Server ${id}">${id}</button>`
    const copies = `${server.whole_copies} of ${live.replicas}`
    const up = server.uptime_s !== null && time(server.uptime_s)
    const values = [name, stateOf(server), copies, roleOf(live, id), server.zone, server.address, up, server.connections]
    if (hasButtons) values.push(faultButtons(live, id))
    return html`<tr class="${server.state !== 'serving' && 'trouble'}">${cells(values)}</tr>`
  }
  const heads = ['Server', 'State', 'Copies', 'Role', 'Zone', 'Address', 'Up for', 'Connections', ...(hasButtons ? ['Actions'] : [])]
  return table(heads, live.servers.map(row), pagerNote(live.pagers))
}

export function held({ held, held_total, revision }) {
  const row = ({ name, holder, state }) => html`<tr>${cells([html`${name} <small>${holder}</small>`, state])}</tr>`
  const more = held_total > held.length && `And ${(held_total - held.length).toLocaleString('en')} more.`
  return table(['Name and holder', 'State'], held.map(row), held.length ? more : revision ? 'None.' : 'Not known yet.')
}

export function snapshots(live) {
  const row = snapshot => {
    const kind = snapshot.complete ? (snapshot.full ? 'full' : 'incremental') : 'broken'
    const poisoned = snapshot.poisoned_blocks > 0 && html` <small>poisoned blocks: ${snapshot.poisoned_blocks.toLocaleString('en')}</small>`
    const values = [`${time(ageOf(live, snapshot))} ago`, html`${kind}${poisoned}`, bytes(snapshot.file_bytes)]
    return html`<tr title="${snapshot.name}" class="${(!snapshot.complete || poisoned) && 'trouble'}">${cells(values)}</tr>`
  }
  const copy = live.backup?.verified_us
  const age = copy ? `${time(ageOf(live, { created_us: copy }))} ago` : 'none known'
  const backup = live.backup && html`<p>Newest verified copy in the backup: ${age}</p>`
  return [backup, table(['Taken', 'Kind', 'Size'], live.snapshots.map(row), !live.snapshots.length && 'None known.')]
}

/**
 * Renders the history charts. The time axis grows with the available history, up to an hour.
 * `pointed` is the mouse position on that axis, from 0 (oldest) to 1 (now).
 */
export function charts(live, { points, events }, pointed) {
  const span = [120, 300, 900, 1800].find(seconds => seconds >= points.length * STEP_S) ?? 3600
  const x = age => Math.round(((span - age) * 360) / span)
  const ageAt = index => (points.length - 1 - index) * STEP_S
  const recent = events.map(({ at_ms, text }) => ({ text, age: (live.now_ms - at_ms) / 1000 })).filter(e => e.age < span)
  const index = points.length - 1 - Math.round(((1 - pointed) * span) / STEP_S)
  const svg = content => html`<svg viewBox="0 0 360 40" preserveAspectRatio="none" aria-hidden="true">${content}</svg>`
  const chart = ([name, key, format]) => {
    const top = Math.max(0, ...points.map(point => point[key]))
    const line = points.map((point, at) => `${x(ageAt(at))},${(40 - (38 * point[key]) / (top || 1)).toFixed(1)}`).join(' ')
    const value = points[index] ? format(points[index][key]).join(' ') : top > 0 && `max ${format(top).join(' ')}`
    const shapes = html`<polygon points="${x(ageAt(0))},40 ${line} 360,40"/><polyline points="${line}"/>
      <path class="event" d="${recent.map(event => `M${x(event.age)} 0V40`)}"/>`
    return html`<h3>${name} <small>${value}</small></h3>${svg(shapes)}`
  }
  const mark = snapshot => ageOf(live, snapshot) < span && `M${x(ageOf(live, snapshot))} ${snapshot.full ? 0 : 20}V40`
  const news = recent.slice(-2).map(({ text, age }) => `${text}, ${time(age)} ago`)
  const middle = points[index] ? `${time(ageAt(index))} ago` : news.join(' · ')
  return html`${RATES.map(chart)}<h3>Snapshots</h3>${svg(html`<path d="${live.snapshots.map(mark)}"/>`)}
    <p><span>${time(span)} ago</span><span>${middle}</span><span>now</span></p>`
}
