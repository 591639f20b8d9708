// Driver for Redigo. See ../clients.py for the protocol.
package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"sync"

	"github.com/gomodule/redigo/redis"
)

var config struct {
	Port           int
	Sentinels      []int
	SentinelLogin  bool
	User, Password string
}

func dial(address string, login bool) (redis.Conn, error) {
	if !login {
		return redis.Dial("tcp", address)
	}
	return redis.Dial("tcp", address,
		redis.DialUsername(config.User), redis.DialPassword(config.Password))
}

func connect() (redis.Conn, error) {
	if len(config.Sentinels) == 0 {
		return dial(fmt.Sprint("127.0.0.1:", config.Port), true)
	}
	// Redigo leaves it to the application to try each Sentinel.
	for _, port := range config.Sentinels {
		sentinel, err := dial(fmt.Sprint("127.0.0.1:", port), config.SentinelLogin)
		if err != nil {
			continue
		}
		master, err := redis.Strings(sentinel.Do("SENTINEL", "get-master-addr-by-name", "mymaster"))
		sentinel.Close()
		if err == nil {
			return dial(net.JoinHostPort(master[0], master[1]), true)
		}
	}
	return nil, errors.New("no Sentinel knows the master")
}

var pool = redis.Pool{Dial: connect, MaxIdle: 10}

// call sends the queued commands and then one more. It returns the reply or an error.
func call(queued [][]any, last ...any) any {
	conn := pool.Get()
	defer conn.Close()
	for _, command := range queued {
		if err := conn.Send(command[0].(string), command[1:]...); err != nil {
			return err
		}
	}
	reply, err := conn.Do(last[0].(string), last[1:]...)
	if err != nil {
		return err
	}
	return reply
}

func execute(mode string, commands [][]any) any {
	switch mode {
	case "pipeline":
		// An empty command name returns all pending replies.
		return call(commands, "")
	case "transaction":
		return call(append([][]any{{"MULTI"}}, commands...), "EXEC")
	}
	replies := make([]any, len(commands))
	var running sync.WaitGroup
	for index := range commands {
		running.Add(1)
		go func(index int) {
			defer running.Done()
			replies[index] = call(nil, commands[index]...)
		}(index)
		if mode == "serial" {
			running.Wait()
		}
	}
	running.Wait()
	return replies
}

// decode converts bytes to strings, and stops at the first error.
func decode(reply any) (decoded any, err error) {
	switch value := reply.(type) {
	case error:
		return nil, value
	case []byte:
		return string(value), nil
	case []any:
		for index := range value {
			if value[index], err = decode(value[index]); err != nil {
				return nil, err
			}
		}
	}
	return reply, nil
}

func main() {
	if err := json.Unmarshal([]byte(os.Args[1]), &config); err != nil {
		panic(err)
	}
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for {
		var request struct {
			Mode     string
			Commands [][]any
		}
		if input.Decode(&request) != nil {
			return
		}
		if replies, err := decode(execute(request.Mode, request.Commands)); err != nil {
			output.Encode(map[string]any{"error": err.Error()})
		} else {
			output.Encode(map[string]any{"replies": replies})
		}
	}
}
