// Java, pgJDBC: kbpg uri --format jdbc --show-password | java -cp postgresql.jar Jdbc.java. What it does: rows.py.
import java.sql.*;

class Jdbc {
    static Connection connection;

    static int ask(String url, String sql, int value) throws SQLException {
        if (connection == null) connection = DriverManager.getConnection(url);
        try (PreparedStatement statement = connection.prepareStatement(sql)) {
            statement.unwrap(org.postgresql.PGStatement.class).setPrepareThreshold(1); // by default at the fifth
            statement.setInt(1, value);
            ResultSet rows = statement.executeQuery();
            rows.next();
            return rows.getInt(1);
        }
    }

    public static void main(String[] arguments) throws Exception {
        String url = new String(System.in.readAllBytes(), "UTF-8").strip();
        double seconds = arguments.length > 1 ? Double.parseDouble(arguments[1]) : 0;
        boolean read = arguments.length > 0 && arguments[arguments.length - 1].equals("--read");
        connection = DriverManager.getConnection(url);
        String write = read ? "select ?::int" : "insert into rows_java values (?) returning n";
        boolean cancelled = false;
        try (Statement statement = connection.createStatement()) {
            if (!read) statement.execute("create table if not exists rows_java (n int)");
            statement.setQueryTimeout(1); // the driver sends a cancel request
            statement.execute("select pg_sleep(20)");
        } catch (SQLException error) {
            cancelled = "57014".equals(error.getSQLState());
        }
        System.out.println("ready");
        int written = 0, errors = 0;
        long longest = 0, end = System.nanoTime() + (long) (seconds * 1e9);
        while (written < 2 || System.nanoTime() < end) {
            long started = System.nanoTime();
            while (true) {
                try {
                    if (ask(url, write, written) != written) throw new SQLException("another row");
                    break;
                } catch (SQLException error) {
                    System.err.println(error.getMessage());
                    errors++;
                    try { if (connection != null) connection.close(); } catch (SQLException gone) { }
                    connection = null;
                    Thread.sleep(50);
                }
            }
            written++;
            longest = Math.max(longest, System.nanoTime() - started);
            Thread.sleep(50);
        }
        System.out.printf(java.util.Locale.ROOT, "{\"written\": %d, \"errors\": %d, \"longest\": %.3f, \"cancelled\": %b}%n",
            written, errors, longest / 1e9, cancelled);
    }
}
