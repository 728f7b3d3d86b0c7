// Go, lib/pq: kbpg uri --format pq --show-password | go run pq.go. What it does: rows.py.
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/lib/pq"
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
	db, err := sql.Open("postgres", strings.TrimSpace(string(text)))
	must(err)
	write := "insert into rows_pq values ($1) returning n"
	if os.Args[len(os.Args)-1] == "--read" {
		write = "select $1::int"
	} else {
		_, err = db.Exec("create table if not exists rows_pq (n int)")
		must(err)
	}
	short, end := context.WithTimeout(context.Background(), 500*time.Millisecond)
	_, err = db.ExecContext(short, "select pg_sleep(20)")
	end()
	var refused *pq.Error
	cancelled := errors.As(err, &refused) && refused.Code == "57014"

	fmt.Println("ready")
	written, failed, longest := 0, 0, 0.0
	for stop := time.Now().Add(time.Duration(seconds * 1e9)); written < 2 || time.Now().Before(stop); written++ {
		started, n := time.Now(), -1
		for err = db.QueryRow(write, written).Scan(&n); err != nil; err = db.QueryRow(write, written).Scan(&n) {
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
