// Node.js, pg: kbpg uri --format node --show-password | node pg.js. What it does: rows.py.
const { Client, Pool } = require('pg')
const PAUSE = 50
const pause = () => new Promise((done) => setTimeout(done, PAUSE))

async function main () {
  const connectionString = require('fs').readFileSync(0, 'utf8').trim()
  const seconds = process.argv[2] === '--seconds' ? Number(process.argv[3]) : 0
  const pool = new Pool({ connectionString, connectionTimeoutMillis: 3000, max: 2 })
  pool.on('error', (error) => console.error(error.message)) // an idle connection was lost
  const read = process.argv.at(-1) === '--read'
  const text = read ? 'select $1::int as n' : 'insert into rows_node values ($1) returning n'
  if (!read) await pool.query('create table if not exists rows_node (n int)')

  const client = await pool.connect()
  const sleeping = client.query('select pg_sleep(20)').then(() => false, (error) => error.code === '57014')
  await new Promise((done) => setTimeout(done, 500))
  new Client({ connectionString }).cancel(client, client.activeQuery)
  const cancelled = await sleeping
  client.release()

  console.log('ready')
  let written = 0; let errors = 0; let longest = 0
  const end = Date.now() + seconds * 1000
  while (written < 2 || Date.now() < end) {
    const started = Date.now()
    for (;;) {
      try {
        const { rows } = await pool.query({ name: 'write', text, values: [written] })
        if (rows[0].n !== written) throw new Error(`read ${rows[0].n}`)
        break
      } catch (error) {
        console.error(error.message)
        errors++
        await pause()
      }
    }
    written++
    longest = Math.max(longest, Date.now() - started)
    await pause()
  }
  await pool.end()
  console.log(JSON.stringify({ written, errors, longest: longest / 1000, cancelled }))
}

main()
