// The page's entry point. All UI state lives in `state`: gateway responses and user input change it
// through `update`, and `render` redraws the page from it.

import { Allocations, request } from './data.js'
import { MemoryMap } from './map.js'
import { capital, html, put } from './text.js'
import * as views from './views.js'

/**
 * Delays before the next poll, after a response and after an error. The first can be short, because
 * the gateway holds each request until something changes (long polling).
 */
const PAUSE_MS = 100
const RETRY_MS = 1000

const $ = id => document.getElementById(id)
const systemIsDark = matchMedia('(prefers-color-scheme: dark)')

const state = {
  /** The latest responses from the gateway, and the error if the last poll failed. */
  live: undefined,
  allocations: new Allocations(),
  history: { points: [], events: [] },
  details: undefined,
  error: undefined,
  /**
   * `found` has the rows of the allocations that match the search box, and `first` is the index in
   * `found` at which the visible page of results starts.
   */
  found: [],
  first: 0,
  /** The address of the selected allocation, and the ID of the server that is expanded. */
  addr: undefined,
  open: undefined,
  /** What the mouse is over: an address range on the map, or a time in the charts (0 to 1). */
  place: undefined,
  pointed: undefined,
  isPaused: false,
  isZoomed: false,
  /** Whether the last button press was rejected because the token was missing or wrong. */
  needsToken: false,
  theme: localStorage.getItem('theme'),
}

const map = new MemoryMap($('map'), render)
const theme = () => state.theme ?? (systemIsDark.matches ? 'dark' : 'light')
const selected = () => (state.addr === undefined ? undefined : state.allocations.within(state.addr))

function update(changes) {
  Object.assign(state, changes)
  render()
}

function render() {
  const { live, allocations, open, place, details, isZoomed } = state
  renderHead()
  if (!live) return
  const allocation = selected()
  const hovered = place && allocations.within(place.from, place.to)
  map.draw({ live, allocations, open, selected: allocation, hovered, theme: theme(), isZoomed })
  $('zoom').hidden = live.servers.every(server => server.span_bytes >= server.map_bytes)
  $('zoom').ariaPressed = isZoomed
  put($('numbers'), views.numbers(live))
  put($('readout'), views.readout(place, place ? hovered : allocation))
  if (allocation) put($('panel'), views.allocationPanel(live, allocation, details?.addr === state.addr ? details : null))
  else put($('panel'), live.servers[open] ? views.serverPanel(live, open) : views.allocationList(state))
  put($('charts'), views.charts(live, state.history, state.pointed))
  put($('holders'), views.held(live))
  put($('servers'), views.servers(live))
  put($('snapshots'), views.snapshots(live))
  $('save').hidden = !live.allowed.includes('snapshots')
}

function renderHead() {
  const { live, error, isPaused } = state
  const since = live ? ` The picture is from ${new Date(live.now_ms).toTimeString().slice(0, 8)}.` : ''
  let word = live?.health ?? ''
  let summary = live?.summary
  if (error?.status === 401) {
    word = 'LOCKED'
    summary = 'This gateway needs its token.'
  } else if (error) {
    word = 'UNKNOWN'
    summary = `${error.status ? capital(error.message) : 'The gateway does not reply'}.`
  }
  document.documentElement.style.colorScheme = theme()
  document.body.className = live ? (error ? 'old' : '') : 'empty'
  put(document.querySelector('title'), `${word === 'OK' ? '' : word} mcomp ${live?.cluster ?? ''}`)
  $('health').className = word
  $('login').hidden = word !== 'LOCKED' && !state.needsToken
  $('pause').ariaPressed = isPaused
  put($('theme'), theme() === 'dark' ? 'Light' : 'Dark')
  put($('cluster'), html`<b>mcomp</b> ${live?.cluster}`)
  put($('word'), word)
  put($('summary'), [summary, (error || isPaused) && since])
  put($('reasons'), live && !error && views.reasons(live))
}

/**
 * Wraps an async loader so that it runs in the background and merges its result into the state.
 * Calls while it is already running start no second request. Failures are only logged, because the
 * polling loop calls it again later.
 */
function inBackground(load) {
  let running
  return () => (running ??= load().then(update, console.debug).finally(() => (running = undefined)))
}

const loadHistory = inBackground(async () => ({ history: await request('history') }))

const loadAllocations = inBackground(async () => {
  const allocations = new Allocations(await request('allocations'))
  const found = allocations.search($('find').value)
  const addr = allocations.addr.includes(state.addr) ? state.addr : undefined
  return { allocations, found, addr, first: state.first < found.length ? state.first : 0 }
})

const loadDetails = inBackground(async () => {
  const details = await request(`allocations/${state.addr}`)
  return { details: { ...details, before: state.details?.addr === details.addr && state.details.bytes } }
})

/** Polls the gateway forever, except while the tab is hidden or the user has paused updates. */
async function follow() {
  const step = live => `${live?.version} ${Math.floor(live?.now_ms / 1000 / views.STEP_S)}`
  for (;;) {
    if (!state.isPaused && !document.hidden) {
      const live = await request(`live/${state.live?.version ?? 0}`).catch(error => update({ error }))
      if (live && !state.isPaused) {
        if (live.revision !== state.allocations.revision) loadAllocations()
        if (step(live) !== step(state.live)) loadHistory()
        if (selected()) loadDetails()
        update({ live, error: undefined })
      }
    }
    await new Promise(resolve => setTimeout(resolve, state.error || state.isPaused ? RETRY_MS : PAUSE_MS))
  }
}

function select(allocation) {
  if (!allocation) return
  update({ addr: allocation.addr, open: Math.floor(allocation.addr / state.live.k), place: undefined })
  loadDetails()
}

function openServer(open) {
  update({ addr: undefined, open })
}

async function act(action, id) {
  if (action === 'kill' && !confirm(`Kill server ${id}?`)) return
  put($('result'), `${capital(action.replace('_', ' '))} …`)
  const server = id && Number(id)
  const failure = ({ message, status }) => ({ result: message, status })
  const { result, status } = await request('actions', { action, server }).catch(failure)
  const needsToken = status === 401
  // A scratch cluster without a folder takes only temporary snapshots.
  const isRefused = action === 'snapshot' && status === 400
  const retry = isRefused && html`<button data-action="temporary_snapshot">Take a temporary snapshot</button> `
  put($('result'), html`${capital(result)} ${retry}<button data-dismiss>Dismiss</button>`)
  update({ needsToken })
  if (needsToken) $('token').focus()
}

/**
 * Moves the access token from the URL fragment into session storage. We avoid a cookie, because the
 * browser would also send it to servers on other ports of the same host.
 */
function takeToken() {
  const token = new URLSearchParams(location.hash.slice(1)).get('token')
  if (!token) return
  sessionStorage.setItem('token', token)
  history.replaceState(null, '', location.pathname)
}

document.addEventListener('click', event => {
  const data = event.target.closest('button')?.dataset ?? {}
  if (data.action) act(data.action, data.id)
  else if (data.first) update({ first: Number(data.first) })
  else if ('dismiss' in data) put($('result'), '')
  else if ('close' in data) {
    openServer(undefined)
    $('map').focus()
  } else if (data.addr || data.server) {
    if (data.addr) select(state.allocations.within(Number(data.addr)))
    else openServer(Number(data.server))
    $('panel').focus()
  }
})

document.addEventListener('keydown', event => {
  if (event.key === 'Escape') openServer(undefined)
  if (event.key === '/' && !event.target.matches('input')) {
    event.preventDefault()
    $('find').select()
  }
})

$('map').addEventListener('keydown', event => {
  if (event.target !== $('map')) return
  const { allocations, live, open = 0 } = state
  const start = open * live.k
  const { addr, index } = selected() ?? { addr: start, index: allocations.indexFrom(start) - 1 }
  const next = {
    ArrowRight: index + 1,
    ArrowLeft: index - 1,
    ArrowDown: Math.max(index + 1, allocations.indexFrom(addr + map.lineBytes(addr))),
    ArrowUp: Math.min(index - 1, allocations.indexFrom(addr - map.lineBytes(addr))),
  }[event.key]
  if (next !== undefined) {
    event.preventDefault()
    select(allocations.get(next))
  } else if (event.key === 'Enter') {
    openServer(open)
    $('panel').focus()
  }
})

const sheet = $('map').querySelector('.sheet')
sheet.addEventListener('pointermove', event => update({ place: map.under(event) }))
sheet.addEventListener('pointerleave', () => update({ place: undefined }))
sheet.addEventListener('click', event => {
  const place = map.under(event)
  const allocation = place && state.allocations.within(place.from, place.to)
  if (allocation) select(allocation)
  else if (place) openServer(place.server)
  // On a narrow screen, the details panel is below the map and might be out of view.
  $('panel').firstElementChild.scrollIntoView({ block: 'nearest' })
})

$('charts').addEventListener('pointermove', event => {
  const box = event.target.closest('svg')?.getBoundingClientRect()
  update({ pointed: box && (event.clientX - box.left) / box.width })
})
$('charts').addEventListener('pointerleave', () => update({ pointed: undefined }))

$('find').addEventListener('input', () => {
  update({ found: state.allocations.search($('find').value), first: 0, addr: undefined, open: undefined })
})
$('find').addEventListener('keydown', event => {
  if (event.key !== 'Enter' || !state.found.length) return
  select(state.allocations.get(state.found[0]))
  $('map').focus()
})

$('login').addEventListener('submit', event => {
  event.preventDefault()
  sessionStorage.setItem('token', $('token').value.trim())
  $('login').reset()
  update({ needsToken: false })
})
$('pause').addEventListener('click', () => update({ isPaused: !state.isPaused }))
$('zoom').addEventListener('click', () => update({ isZoomed: !state.isZoomed }))
$('theme').addEventListener('click', () => {
  update({ theme: theme() === 'dark' ? 'light' : 'dark' })
  localStorage.setItem('theme', state.theme)
})
systemIsDark.addEventListener('change', render)
addEventListener('hashchange', takeToken)

takeToken()
render()
follow()
