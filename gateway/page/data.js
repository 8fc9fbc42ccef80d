// Fetches data from the gateway, and provides lookups in the list of allocations.

import { address, printable } from './text.js'

/** Timeout for GET requests, after which we report that the gateway isn't replying. */
const TIMEOUT_MS = 10_000

/**
 * Sends a GET request to the gateway, or a POST if there is a body, and returns the parsed JSON. An
 * error response is thrown as an `Error` with the HTTP status code in `status`.
 */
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

/**
 * The cluster's allocations, sorted by address, in the column-oriented form that `GET
 * /v1/allocations` returns. An allocation that is split across servers has one row for each of its
 * extents.
 */
export class Allocations {
  constructor(columns = { revision: 0, addr: [], size: [], name: [], owner: [], owners: [], leased: [], split: [] }) {
    Object.assign(this, columns, { leased: new Set(columns.leased), length: columns.addr.length })
    /** Maps each row of a split allocation to the list of all that allocation's rows. */
    this.rows = new Map(columns.split.flatMap(rows => rows.map(row => [row, rows])))
    /** Number of allocations, counting a split allocation once rather than once per row. */
    this.count = this.length - this.rows.size + columns.split.length
  }

  /**
   * Returns a row as an object. `addr` and `end` describe the row's own address range, while `size`
   * and `extents` describe the whole allocation, which can span several rows.
   */
  get(index) {
    if (!(index >= 0 && index < this.length)) return undefined
    const range = row => ({ addr: this.addr[row], end: this.addr[row] + this.size[row] })
    const extents = this.#rowsOf(index).map(range)
    const size = extents.reduce((sum, { addr, end }) => sum + end - addr, 0)
    const name = printable(this.name[index]) || address(extents[0].addr)
    const owner = this.owners[this.owner[index]]
    return { index, ...range(index), size, extents, name, owner, isLeased: this.leased.has(index) }
  }

  #rowsOf(index) {
    return this.rows.get(index) ?? [index]
  }

  /** Returns the index of the first row that ends after `addr`, by binary search. */
  indexFrom(addr) {
    let low = 0
    let high = this.length
    while (low < high) {
      const middle = (low + high) >> 1
      if (this.addr[middle] + this.size[middle] > addr) high = middle
      else low = middle + 1
    }
    return low
  }

  /** Returns the first row that overlaps the address range, or `undefined`. */
  within(from, to = from + 1) {
    const found = this.get(this.indexFrom(from))
    return found?.addr < to ? found : undefined
  }

  /**
   * Finds the allocations whose name or owner contains `text`. If `text` is a number, the
   * allocation at that address matches too. Returns the index of each match's first row.
   */
  search(text) {
    const word = text.trim().toLowerCase()
    const matches = name => !word || name.toLowerCase().includes(word)
    const owners = this.owners.map(matches)
    const found = []
    const addressed = /^(0x[\da-f]+|\d+)$/.test(word) ? this.within(Number(word))?.index : undefined
    for (let index = 0; index < this.length; index++) {
      const rows = this.#rowsOf(index)
      if (rows[0] !== index) continue
      if (rows.includes(addressed) || owners[this.owner[index]] || matches(this.name[index])) found.push(index)
    }
    return found
  }
}
