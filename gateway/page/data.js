// Requests to the gateway, and the list of allocations.

import { address, printable } from './text.js'

/** Time after which a gateway counts as gone. */
const TIMEOUT_MS = 10_000

/** Sends a GET, or a POST if there is a body. An error of the gateway has its HTTP `status`. */
export async function request(path, body) {
  const token = sessionStorage.getItem('token')
  const headers = token ? { authorization: `Bearer ${token}` } : {}
  const options = body
    ? { method: 'POST', body: JSON.stringify(body), headers: { ...headers, 'content-type': 'application/json' } }
    : { headers, signal: AbortSignal.timeout(TIMEOUT_MS) }
  const response = await fetch(`v1/${path}`, options)
  const json = await response.json()
  if (!response.ok) throw Object.assign(new Error(json.detail), { status: response.status })
  return json
}

/** All allocations by address, as the columns of `GET /v1/allocations`. Each extent of a split allocation has a row. */
export class Allocations {
  constructor(columns = { revision: 0, addr: [], size: [], name: [], owner: [], owners: [], leased: [], split: [] }) {
    Object.assign(this, columns, { leased: new Set(columns.leased), length: columns.addr.length })
    /** The rows of a split allocation, by each of them. */
    this.rows = new Map(columns.split.flatMap(rows => rows.map(row => [row, rows])))
    /** Number of allocations. */
    this.count = this.length - this.rows.size + columns.split.length
  }

  /** One row. `size` and `extents` are those of its whole allocation. */
  get(index) {
    if (!(index >= 0 && index < this.length)) return undefined
    const range = row => ({ addr: this.addr[row], end: this.addr[row] + this.size[row] })
    const extents = this.#rowsOf(index).map(range)
    const size = extents.reduce((sum, { addr, end }) => sum + end - addr, 0)
    const [name, owner] = [printable(this.name[index]) || address(extents[0].addr), this.owners[this.owner[index]]]
    return { index, ...range(index), size, extents, name, owner, isLeased: this.leased.has(index) }
  }

  #rowsOf(index) {
    return this.rows.get(index) ?? [index]
  }

  /** Index of the first allocation that ends after an address. */
  indexFrom(addr) {
    let [low, high] = [0, this.length]
    while (low < high) {
      const middle = (low + high) >> 1
      if (this.addr[middle] + this.size[middle] > addr) high = middle
      else low = middle + 1
    }
    return low
  }

  /** The first allocation with bytes in a range. */
  within(from, to = from + 1) {
    const found = this.get(this.indexFrom(from))
    return found?.addr < to ? found : undefined
  }

  /** First rows of the allocations that contain this address, or have this text in their name or owner. */
  search(text) {
    const word = text.trim().toLowerCase()
    const matches = name => !word || name.toLowerCase().includes(word)
    const [owners, found] = [this.owners.map(matches), []]
    const addressed = /^(0x[\da-f]+|\d+)$/.test(word) ? this.within(Number(word))?.index : undefined
    for (let index = 0; index < this.length; index++) {
      const rows = this.#rowsOf(index)
      if (rows[0] !== index) continue
      if (rows.includes(addressed) || owners[this.owner[index]] || matches(this.name[index])) found.push(index)
    }
    return found
  }
}
