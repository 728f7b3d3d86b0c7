// Go, pgx: kbpg uri --format go --show-password | go run pgx.go. What it does: rows.py.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/jackc/pgx/v4/pgxpool"
)

func must(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func main() {
	text, _ := io.ReadAll(os.Stdin)
	seconds := 0.0
	if len(os.Args) > 2 {
		seconds, _ = strconv.ParseFloat(os.Args[2], 64)
	}
	now := context.Background()
	config, err := pgxpool.ParseConfig(strings.TrimSpace(string(text)))
	must(err)
	pool, err := pgxpool.ConnectConfig(now, config)
	must(err)
	write := "insert into rows_pgx values ($1) returning n"
	if os.Args[len(os.Args)-1] == "--read" {
		write = "select $1::int"
	} else {
		_, err = pool.Exec(now, "create table if not exists rows_pgx (n int)")
		must(err)
	}
	short, end := context.WithTimeout(now, 500*time.Millisecond)
	_, err = pool.Exec(short, "select pg_sleep(20)") // at its end the driver cancels, and closes the connection
	end()
	cancelled := errors.Is(err, context.DeadlineExceeded)

	fmt.Println("ready")
	written, failed, longest := 0, 0, 0.0
	for stop := time.Now().Add(time.Duration(seconds * 1e9)); written < 2 || time.Now().Before(stop); written++ {
		started, n := time.Now(), -1
		for err = pool.QueryRow(now, write, written).Scan(&n); err != nil; err = pool.QueryRow(now, write, written).Scan(&n) {
			fmt.Fprintln(os.Stderr, err)
			failed++
			time.Sleep(50 * time.Millisecond)
		}
		if n != written {
			must(fmt.Errorf("read %d, not %d", n, written))
		}
		if took := time.Since(started).Seconds(); took > longest {
			longest = took
		}
		time.Sleep(50 * time.Millisecond)
	}
	must(json.NewEncoder(os.Stdout).Encode(map[string]any{
		"written": written, "errors": failed, "longest": longest, "cancelled": cancelled,
	}))
}
